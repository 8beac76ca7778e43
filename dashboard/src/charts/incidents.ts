// Incidents of alerts: every chart shows those of what it is about, for as long as they lasted.
import type { MetricQuery } from "@tallymesh/react";
import { useQuery } from "@tanstack/react-query";
import { createContext, useContext } from "react";
import { type Incident, incidents } from "../api/alerts";
import { isGuest } from "../api/client/session";

const POLL_MS = 30_000;

export interface Mark {
  id: string;
  /** The alert that it is of. */
  rule: string;
  fromMs: number;
  /** None while it lasts. */
  untilMs: number | null;
  says: string;
}

/** Names of metrics, formulas and expressions that the charts in a panel are about. */
export const About = createContext<readonly string[]>([]);

/** Metrics that a question is about: those of all events may be some of them. */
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
    // They are for those who belong to the team.
    enabled: !isGuest(),
  });

const isOfName = (character: string | undefined) =>
  character !== undefined && /[\p{L}\p{N}_:.-]/u.test(character);

/** Whether a text is the name of a metric, or has it as a word. */
export function names(text: string, metric: string): boolean {
  if (text === metric) return true;
  if (metric === "" || metric === "*") return false;
  for (let at = text.indexOf(metric); at >= 0; at = text.indexOf(metric, at + 1)) {
    if (!isOfName(text[at - 1]) && !isOfName(text[at + metric.length])) return true;
  }
  return false;
}

/** Those that reach into a time, the newest first. */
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

/** What a chart from its first step to the end of its last one shows. */
export function useMarks(times: readonly number[], stepMs: number): Mark[] {
  const about = useContext(About);
  const all = useIncidents().data?.data ?? [];
  const [first, last] = [times[0], times.at(-1)];
  if (first === undefined || last === undefined || about.length === 0) return [];
  return marksOf(all, about, { fromMs: first, toMs: last + stepMs });
}

/** What stands beside the pointer: of the step that it is over. */
export const marksAt = (
  marks: readonly Mark[] | undefined,
  startMs: number,
  stepMs: number,
): Mark[] =>
  (marks ?? []).filter(
    (mark) => mark.fromMs < startMs + stepMs && (mark.untilMs ?? Infinity) > startMs,
  );
