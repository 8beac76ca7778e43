// Finds out which properties a metric's events have.
import { queryOptions } from "@tanstack/react-query";
import { numberOf } from "../../lib/longInteger";
import { timeOf, type View } from "../../search/view";
import { events } from "./events";

/** How many events are sampled to discover properties. */
const LOOKED_AT = 100;

/** Properties, by name. */
export interface Said {
  names: string[];
  /** The properties that are numeric. */
  numbers: string[];
}

/** The properties of a metric's latest events in a view's range, or of recent ones if it has none. */
export function saidQuery(metric: string, view: View, tz: string) {
  const { weekStart, ...time } = timeOf(view);
  const range = { ...time, tz, ...(weekStart ? { week_start: weekStart } : {}) };
  return queryOptions({
    queryKey: ["said", metric, range],
    queryFn: ({ signal }) => saidBy(metric, range, signal),
    retry: false,
  });
}

async function saidBy(metric: string, range: object, signal: AbortSignal): Promise<Said> {
  const latest = async (within: object) => {
    const asked = new URLSearchParams({ metric, limit: String(LOOKED_AT), ...within });
    return (await events(asked.toString(), null, signal)).data;
  };
  // The range may reach archived files.
  const inRange = await latest(range).catch(() => []);
  const all = (inRange.length ? inRange : await latest({}))
    .flatMap((event) => Object.entries(event.properties ?? {}))
    // Queries read only texts, numbers and booleans.
    .filter(([, value]) => typeof value !== "object" || numberOf(value) !== null);
  const names = [...new Set(all.map(([name]) => name))].sort();
  const isNumber = (name: string) =>
    all.every(([other, value]) => other !== name || numberOf(value) !== null);
  return { names, numbers: names.filter(isNumber) };
}
