// Finds the alert incidents to mark on a chart: those that concern its metrics and overlap its time
// range.
import type { MetricQuery } from "@tallymesh/react";
import { useQuery } from "@tanstack/react-query";
import { createContext, useContext } from "react";
import { type Incident, incidents } from "../api/alerts";
import { isGuest } from "../api/client/session";

const POLL_MS = 30_000;

export interface Mark {
  id: string;
  /** The name of the alert. */
  rule: string;
  fromMs: number;
  /** Null while the incident is ongoing. */
  untilMs: number | null;
  says: string;
}

/** Names of metrics, formulas and expressions that the charts in a panel are about. */
export const About = createContext<readonly string[]>([]);

/**
 * Returns the metrics that a query is about; event names in an `event:` filter count as metrics.
 */
export function namesIn({ metric, formula, filters = [] }: MetricQuery): string[] {
  if (formula) return [formula];
  const events = filters
    .filter((filter) => filter.startsWith("event:"))
    .flatMap((filter) => filter.slice(6).split("|"));
  return [events.length ? "" : metric, ...events];
}

export const useIncidents = () =>
  useQuery({
    queryKey: ["alerts", "incidents"],
    queryFn: ({ signal }) => incidents(signal),
    refetchInterval: POLL_MS,
    retry: false,
    // Guests do not see incidents.
    enabled: !isGuest(),
  });

const isOfName = (character: string | undefined) =>
  character !== undefined && /[\p{L}\p{N}_:.-]/u.test(character);

/** Whether a text is the metric's name, or contains it as a word. */
export function names(text: string, metric: string): boolean {
  if (text === metric) return true;
  if (metric === "" || metric === "*") return false;
  for (let at = text.indexOf(metric); at >= 0; at = text.indexOf(metric, at + 1)) {
    if (!isOfName(text[at - 1]) && !isOfName(text[at + metric.length])) return true;
  }
  return false;
}

/** Returns the incidents that overlap a time range, the newest first. */
export function marksOf(
  all: readonly Incident[],
  about: readonly string[],
  { fromMs, toMs }: { fromMs: number; toMs: number },
): Mark[] {
  return all
    .filter(({ metrics }) => metrics.some((metric) => about.some((text) => names(text, metric))))
    .map(({ id, rule, from, to, groups }) => ({
      id,
      rule,
      fromMs: Date.parse(from),
      untilMs: to === null ? null : Date.parse(to),
      says: groups[0]?.says ?? "",
    }))
    .filter((mark) => mark.fromMs < toMs && (mark.untilMs ?? toMs) > fromMs);
}

/** Returns the incidents between a chart's first step and the end of its last one. */
export function useMarks(times: readonly number[], stepMs: number): Mark[] {
  const about = useContext(About);
  const all = useIncidents().data?.data ?? [];
  const [first, last] = [times[0], times.at(-1)];
  if (first === undefined || last === undefined || about.length === 0) return [];
  return marksOf(all, about, { fromMs: first, toMs: last + stepMs });
}

/** Returns the incidents to show in the tooltip of the hovered step. */
export const marksAt = (
  marks: readonly Mark[] | undefined,
  startMs: number,
  stepMs: number,
): Mark[] =>
  (marks ?? []).filter(
    (mark) => mark.fromMs < startMs + stepMs && (mark.untilMs ?? Infinity) > startMs,
  );
