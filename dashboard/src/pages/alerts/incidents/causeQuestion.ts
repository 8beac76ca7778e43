// From an incident to what caused it: its metric around that time, by what the events may have in
// common.
import { filterFor } from "@tallymesh/react";
import type { Incident, Rule } from "../../../api/alerts";
import type { Question } from "../../explore/question";

const HOUR_MS = 3_600_000;
/** What is looked at: of a formula or an expression its first metric. */
export function askedOf(
  { query }: Rule,
  { metrics, groups }: Pick<Incident, "metrics" | "groups">,
) {
  const [first] = metrics;
  // Of several groups each has causes of its own, or all have one.
  const [only, ...others] = groups;
  const own = only && others.length === 0 ? Object.entries(only.group) : [];
  const filter = [...(query.filter ?? []), ...own.map(([name, value]) => filterFor(name, value))];
  const metric = query.metric || first || "*";
  return { metric, agg: query.metric ? query.agg : "count", filter };
}

/** How it was before an incident is shown, too. */
const BEFORE_MS = 3 * HOUR_MS;
/** Of one that lasts for long, how it began says more than the rest. */
const SHOWN_MS_MAX = 24 * HOUR_MS;

/**
 * The question that the Explore page is opened with. While an incident is new, its range moves on.
 */
export function causeOf(
  { metric, agg, filter }: Pick<Rule["query"], "metric" | "agg" | "filter">,
  { from, to }: Pick<Incident, "from" | "to">,
  by: string,
  nowMs: number,
): Question {
  const startMs = Date.parse(from) - BEFORE_MS;
  const endMs = Math.min(
    to === null ? nowMs : Date.parse(to) + HOUR_MS,
    startMs + SHOWN_MS_MAX,
    nowMs,
  );
  const isNew = to === null && endMs === nowMs;
  return {
    metric,
    ...(agg === "count" ? {} : { agg: [agg] }),
    ...(filter?.length ? { filter } : {}),
    ...(isNew
      ? { range: `${Math.ceil((nowMs - startMs) / HOUR_MS)}h` }
      : { from: new Date(startMs).toISOString(), to: new Date(endMs).toISOString() }),
    step: "15m",
    group: [by],
  };
}
