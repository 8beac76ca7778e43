// Fetches and parses the node's own Prometheus metrics, and computes rates from them.
import { Unreachable } from "@tallymesh/react";
import { authorization } from "../client/session";

/** One reading of the node's own metrics: values by name, or by name and labels as written. */
export interface Gauges {
  atMs: number;
  values: Map<string, number>;
}

/** Reads the Prometheus text format; lines it does not know are skipped. */
export function parseExposition(text: string): Map<string, number> {
  const values = new Map<string, number>();
  for (const line of text.split("\n")) {
    const found = /^([a-zA-Z_:][\w:]*)(\{.*\})? (\S+)/.exec(line);
    if (!found?.[1] || found[3] === undefined) continue;
    const value = Number(found[3]);
    if (Number.isNaN(value)) continue;
    values.set(found[1] + (found[2] ?? ""), value);
    if (found[2]) values.set(found[1], (values.get(found[1]) ?? 0) + value);
  }
  return values;
}

export async function gauges(signal?: AbortSignal): Promise<Gauges> {
  let response: Response;
  try {
    response = await fetch("/metrics", { headers: authorization(), ...(signal ? { signal } : {}) });
  } catch (error) {
    throw new Unreachable(error);
  }
  return { atMs: Date.now(), values: parseExposition(await response.text()) };
}

/**
 * Returns a counter's increase per second between two readings; null until there are two, or if the
 * node restarted between them.
 */
export function rate(before: Gauges | null, now: Gauges | null, name: string): number | null {
  const [a, b] = [before?.values.get(name), now?.values.get(name)];
  if (!before || !now || a === undefined || b === undefined || now.atMs <= before.atMs || b < a)
    return null;
  return ((b - a) * 1_000) / (now.atMs - before.atMs);
}
