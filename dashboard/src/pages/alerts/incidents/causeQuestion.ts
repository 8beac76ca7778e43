// Builds the query for investigating an incident: its metric around that time, grouped by a
// property that the events may have in common.
import { filterFor } from "@tallymesh/react";
import type { Incident, Rule } from "../../../api/alerts";
import type { Question } from "../../explore/question";

const HOUR_MS = 3_600_000;
/** Returns the query to investigate; for a formula or an expression, it uses the first metric. */
export function askedOf(
  { query }: Rule,
  { metrics, groups }: Pick<Incident, "metrics" | "groups">,
) {
  const [first] = metrics;
  // Only filter by a single group: several may have separate causes, or share one.
  const [only, ...others] = groups;
  const own = only && others.length === 0 ? Object.entries(only.group) : [];
  const filter = [...(query.filter ?? []), ...own.map(([name, value]) => filterFor(name, value))];
  const metric = query.metric || first || "*";
  return { metric, agg: query.metric ? query.agg : "count", filter };
}

/** How much time before an incident is also shown. */
const BEFORE_MS = 3 * HOUR_MS;
/** Maximum time shown of a long incident: its beginning is the most informative part. */
const SHOWN_MS_MAX = 24 * HOUR_MS;

/**
 * Returns the query to open the Explore page with. For a recent incident, the range follows the
 * current time.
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
