// The types of queries, and their encoding as URL paths. Equal queries have the same path, so it
// serves as the cache key, as the name of the live subscription, and in the curl command that users
// copy.

export interface MetricQuery {
  /** Empty if there is a `formula`. */
  metric: string;
  agg?: string[];
  /** A value computed from other metrics: `signup_completed / signup_started`. */
  formula?: string;
  /** The name of the formula's value in rows; `value` by default. */
  name?: string;
  /** The formula's unit; `%` multiplies the value by 100. */
  unit?: string;
  /** `24h`, `today`, `last_month`, or both `from` and `to` (RFC 3339, half-open). */
  range?: string;
  from?: string;
  to?: string;
  step?: string;
  /** `total` gives a running total; a number gives a moving average over that many steps. */
  running?: string;
  groupBy?: string[];
  /** How many groups to keep, the largest over the whole range; the rest are combined into one. */
  top?: number;
  /**
   * `dim:value`, `dim:a|b`, `!dim:value`, `dim:` (none), `dim*=part`; all must hold. `filterOf`
   * writes them.
   */
  filters?: string[];
  order?: string;
  limit?: number;
  tz?: string;
  /** The first day of the week; `monday` by default. */
  weekStart?: string;
  compare?: string;
  fill?: "none" | "zero" | "null";
}

/** A ready-made query of the node. */
export interface NamedQuery {
  named: "active_users" | "signup_funnel" | "top_features" | "error_rate" | (string & {});
  range?: string;
  from?: string;
  to?: string;
  tz?: string;
  weekStart?: string;
}

export type Question = MetricQuery | NamedQuery;

/** Returns the query's path below `/v1/`. */
export const pathOf = (question: Question): string =>
  "named" in question
    ? `named/${encodeURIComponent(question.named)}?${new URLSearchParams([...timeOf(question), ...zoneOf(question)])}`
    : `query?${queryString(question)}`;

type Pairs = [string, string][];

function timeOf({ range, from, to }: Question): Pairs {
  if (from && to) {
    return [
      ["from", from],
      ["to", to],
    ];
  }
  return range ? [["range", range]] : [];
}

const zoneOf = ({ tz, weekStart }: Question): Pairs => [
  ...(tz && tz !== "UTC" ? ([["tz", tz]] as Pairs) : []),
  ...(weekStart && weekStart !== "monday" ? ([["week_start", weekStart]] as Pairs) : []),
];

/** Encodes the parameters in a fixed order, so that equal queries give equal strings. */
export function queryString(query: MetricQuery): string {
  const pairs: Pairs = [query.formula ? ["formula", query.formula] : ["metric", query.metric]];
  if (query.formula && query.name) pairs.push(["name", query.name]);
  if (query.formula && query.unit) pairs.push(["unit", query.unit]);
  if (query.agg?.length && !query.formula) pairs.push(["agg", query.agg.join(",")]);
  pairs.push(...timeOf(query));
  if (query.step) pairs.push(["step", query.step]);
  if (query.running) pairs.push(["running", query.running]);
  if (query.groupBy?.length) pairs.push(["group_by", query.groupBy.map(escapeDimension).join(",")]);
  if (query.top) pairs.push(["top", String(query.top)]);
  for (const filter of query.filters ?? []) pairs.push(["filter", filter]);
  if (query.order) pairs.push(["order", query.order]);
  if (query.limit) pairs.push(["limit", String(query.limit)]);
  pairs.push(...zoneOf(query));
  if (query.compare) pairs.push(["compare", query.compare]);
  if (query.fill && query.fill !== "none") pairs.push(["fill", query.fill]);
  return new URLSearchParams(pairs).toString();
}

function escapeDimension(name: string): string {
  return name.replace(/[\\,]/g, (c) => `\\${c}`);
}
