// The Explore page's query, stored in the URL beside the view: metric, aggregates, step, grouping
// and chart type.
import { type Answer, LIVE_ROWS_MAX, type MetricQuery, type Row } from "@tallymesh/react";
import { z } from "zod";
import { canCombine } from "../../api/answers/completeness";
import { fullName, propertyInQuery } from "../../api/events/fieldNames";
import type { Said } from "../../api/events/properties";
import { SERIES_COLORS, type Series } from "../../charts/model";
import { UNKNOWN } from "../../lib/format";
import { rowsFor, stepFor, timeOf, type View, viewSchema, writtenSchema } from "../../search/view";

export const AGGREGATES = [
  "count",
  "events",
  "sum",
  "avg",
  "min",
  "max",
  "last",
  "users",
  "sessions",
  "p50",
  "p90",
  "p95",
  "p99",
] as const;
export const PICTURES = ["line", "bar", "breakdown", "table"] as const;
export const STEPS = ["auto", "1m", "5m", "15m", "1h", "1d", "1w", "1mo"] as const;
/** The moving averages that are always offered, in steps. */
const AVERAGES = [3, 7, 30];
/** Options for running totals and moving averages, including the `chosen` one. */
export function runningOptions(chosen: string | number | undefined) {
  const averages = new Set(Number(chosen) ? [...AVERAGES, Number(chosen)] : AVERAGES);
  return [
    { value: undefined, label: "Each step alone" },
    { value: "total" as const, label: "Running total" },
    ...[...averages]
      .sort((a, b) => a - b)
      .map((value) => ({ value, label: `Average of ${value}` })),
  ];
}
/** The aggregates that add up across groups; the rest have no "other" group. */
const ADDITIVE = new Set(["count", "events", "sum"]);
/**
 * Matches an aggregate, alone or applied to an event field: `unique(properties.account)`,
 * `avg(properties.load_ms)`.
 */
const AGGREGATE =
  /^(count|events|sessions|people|unique\(.{1,400}\)|(sum|avg|min|max|last|users|p\d{1,2}(\.\d{1,2})?)(\(.{1,400}\))?)$/;
/** The aggregates offered for numeric properties. */
const OF_NUMBERS = ["sum", "avg", "p95", "max"];
/** Returns the additional aggregates that the events' properties allow. */
export const aggregatesBy = ({ names, numbers }: Said): { value: string; hint: string }[] => [
  ...numbers.flatMap((name) =>
    OF_NUMBERS.map((aggregate) => ({
      value: `${aggregate}(properties.${name})`,
      hint: "from the events",
    })),
  ),
  ...names.map((name) => ({
    value: `unique(properties.${name})`,
    hint: `How many different ones there are`,
  })),
];
/** Returns an aggregate's name in an answer: `unique(properties.account)` becomes `unique`. */
export const nameOfValue = (aggregate: string): string => aggregate.replace(/\(.*$/s, "");
export const addsUp = (aggregate: string): boolean => ADDITIVE.has(aggregate);
/** Choices for how many groups are drawn separately; the rest become "other". */
export const TOPS = [5, 10, 20] as const;
/** Maximum number of rows in an answer. */
const ROWS_MAX = 100_000;
/** A breakdown or table shows this many groups; what is downloaded has them all. */
const GROUPS_MAX = 1_000;

export const questionSchema = viewSchema.extend({
  metric: z.string().max(400).optional().catch(undefined),
  agg: z.array(z.string().regex(AGGREGATE)).min(1).max(6).optional().catch(undefined),
  /** Used instead of a metric, with the name and unit of its value. */
  formula: z.string().max(1_000).optional().catch(undefined),
  name: z.string().max(100).optional().catch(undefined),
  unit: z.string().max(20).optional().catch(undefined),
  step: z.enum(STEPS).optional().catch(undefined),
  running: z
    .union([z.literal("total"), z.coerce.number().int().min(2)])
    .optional()
    .catch(undefined),
  group: z.array(z.string().max(400)).max(4).optional().catch(undefined),
  /** Filters for this query only; the page's filters apply on other pages, too. */
  only: z.array(z.string().max(2_000)).max(20).optional().catch(undefined),
  picture: z.enum(PICTURES).optional().catch(undefined),
  top: z
    .union(TOPS.map((n) => z.literal(n)) as [z.ZodLiteral<5>, z.ZodLiteral<10>, z.ZodLiteral<20>])
    .optional()
    .catch(undefined),
  /** Whether the events themselves are shown, too. */
  events: z.literal(true).optional().catch(undefined),
  /** Narrows those events to the ones containing a text, or to one person. */
  search: z.string().max(200).optional().catch(undefined),
  // An id is never dropped for its length, since that would list everybody's events.
  user: writtenSchema(Number.POSITIVE_INFINITY),
});
/** A panel may draw a number of groups that Explore does not offer. */
export type Question = Omit<z.infer<typeof questionSchema>, "top"> & { top?: number | undefined };

/** Writes a name in formula syntax. */
export const nameInFormula = (name: string): string =>
  /^[\p{L}_][\p{L}\p{N}_.]*$/u.test(name) ? name : `"${name.replace(/[\\"]/g, "\\$&")}"`;

export const filtersOf = (q: Question): string[] => [
  ...new Set([...(q.only ?? []), ...(q.filter ?? [])]),
];
/**
 * Asks the metric that was made of a question. One of every event counts the names in its filter,
 * and cannot be filtered by them.
 */
export function keptAs(q: Question, metric: string): Partial<Question> {
  const [names, ...more] = filtersOf(q).filter((filter) => /^!?event:/.test(filter));
  if (metricOf(q) !== "*" || !names || more.length) return { metric };
  const rest = (filters?: string[]) => filters?.filter((filter) => filter !== names);
  return { metric, only: rest(q.only), filter: rest(q.filter) };
}
export const metricOf = (q: Question) => q.metric ?? "*";
/** Returns the names that the requested values have in an answer. */
export const aggregatesOf = (q: Question) =>
  q.formula === undefined ? (q.agg ?? ["count"]).map(nameOfValue) : [q.name || "value"];
/**
 * Returns a table's value columns. A formula's inputs are included, since it may be 100 % of very
 * little.
 */
export function valuesOf(q: Question, rows: Row[]): string[] {
  const asked = aggregatesOf(q);
  if (q.formula === undefined) return asked;
  return [...asked, ...Object.keys(rows[0]?.values ?? {}).filter((name) => !asked.includes(name))];
}
/** For these aggregates, zero means no data; a queue length or a sum of 0 is a real value. */
const COUNTS = new Set(["count", "events", "users", "sessions", "unique"]);
/** Whether there was nothing at all. */
export const isEmpty = (q: Question, rows: Row[]) =>
  rows.every(({ values }) =>
    Object.entries(values).every(([name, value]) =>
      q.formula === undefined && !COUNTS.has(name) ? value === null : !value,
    ),
  );
/** Whether groups add up to the whole. */
export const isSum = (q: Question) =>
  q.formula === undefined && ADDITIVE.has(aggregatesOf(q)[0] ?? "");
export const titleOf = (q: Question) =>
  q.formula === undefined
    ? metricOf(q) === "*"
      ? "Every event"
      : metricOf(q)
    : q.name || q.formula || "A formula";
export const pictureOf = (q: Question) => q.picture ?? "line";
export const topOf = (q: Question) => q.top ?? 5;
export const isOverTime = (q: Question) => pictureOf(q) === "line" || pictureOf(q) === "bar";

export function stepOf(q: Question): string {
  return !q.step || q.step === "auto" ? stepFor(q) : q.step;
}

/** Returns the metric and its aggregates, or the formula. */
function figures(q: Question): Pick<MetricQuery, "metric" | "agg" | "formula" | "name" | "unit"> {
  if (q.formula === undefined) return { metric: metricOf(q), agg: q.agg ?? ["count"] };
  return {
    metric: "",
    formula: q.formula,
    ...(q.name ? { name: q.name } : {}),
    ...(q.unit ? { unit: q.unit } : {}),
  };
}

function base(q: Question, tz: string): MetricQuery {
  return {
    ...figures(q),
    ...timeOf(q as View),
    tz,
    ...(q.compare ? { compare: q.compare } : {}),
    ...(filtersOf(q).length ? { filters: filtersOf(q) } : {}),
  };
}

/** All groups with their values over the whole range, the largest first. */
export function groupsQuery(q: Question, tz: string, limit = GROUPS_MAX): MetricQuery {
  return {
    ...base(q, tz),
    ...(q.group?.length ? { groupBy: q.group } : {}),
    order: "-value",
    limit,
  };
}

/** The query for downloading a breakdown or table. */
export const allGroupsQuery = (q: Question, tz: string): MetricQuery =>
  groupsQuery(q, tz, ROWS_MAX);

/** The query for downloading a grouped chart: every group, step by step. */
export const allSeriesQuery = (q: Question, tz: string): MetricQuery => ({
  ...byStep(q, tz),
  limit: ROWS_MAX,
});

/**
 * Uses only two limits, so that the query stays the same as the range moves. The limit for live
 * updates is exceeded only when necessary.
 */
const limitOf = (rows: number) => (rows <= LIVE_ROWS_MAX ? LIVE_ROWS_MAX : ROWS_MAX);

/** The query for the total of all groups over the whole range. */
export const wholeQuery = (q: Question, tz: string): MetricQuery => base(q, tz);

/** The fields that any event may have besides its properties. */
const OF_EVENTS = ["source", "device_type", "country_code"];

/** Returns what a metric can be grouped by: its dimensions and its events' properties. */
export function dimensionsOf(own: string[] = OF_EVENTS, said: string[] = []) {
  const counted = [...new Set(["event", ...own])];
  const names = new Set(counted);
  const others = said
    .map(propertyInQuery)
    .filter((name) => !names.has(`properties.${name}`))
    .filter((name) => !counted.map(fullName).includes(fullName(name)));
  // A metric without a country dimension can still be grouped by country while its raw events are
  // kept.
  const fields = said.length ? OF_EVENTS.filter((name) => !names.has(name)) : [];
  const read = [...fields, ...others].map((value) => ({ value, hint: "from the events" }));
  return [...counted.map((value) => ({ value })), ...read];
}

/** Returns the query string for the underlying events; for one person, all their events. */
export function eventsQuery(q: Question, tz: string): string {
  const of = q.user
    ? [["user", q.user]]
    : [["metric", metricOf(q)], ...filtersOf(q).map((f) => ["filter", f])];
  const search = q.search ? [["search", q.search]] : [];
  const { weekStart, ...time } = timeOf(q as View);
  const week = weekStart ? [["week_start", weekStart]] : [];
  return new URLSearchParams([
    ...Object.entries(time),
    ["tz", tz],
    ...week,
    ...of,
    ...search,
  ]).toString();
}

const running = (q: Question) => (q.running ? { running: String(q.running) } : {});

/** The sum over all groups, step by step. */
export function totalQuery(q: Question, tz: string): MetricQuery {
  return {
    ...base(q, tz),
    ...running(q),
    step: stepOf(q),
    fill: "null",
    limit: limitOf(rowsFor(q, stepOf(q))),
  };
}

/** Each group, step by step. */
function byStep(q: Question, tz: string): MetricQuery {
  const { compare: _, ...rest } = base(q, tz);
  const first = q.formula === undefined ? { agg: (q.agg ?? ["count"]).slice(0, 1) } : {};
  return { ...rest, ...first, ...running(q), step: stepOf(q), groupBy: q.group ?? [] };
}

/** The largest groups, and all others as one, step by step. */
export function seriesQuery(q: Question, tz: string): MetricQuery {
  const top = topOf(q);
  return { ...byStep(q, tz), top, limit: limitOf(rowsFor(q, stepOf(q)) * (top + 1)) };
}

/** The empty string is a value like any other, and needs a visible label. */
const EMPTY = "(empty text)";

export const groupKey = (group: Row["group"]) => JSON.stringify(Object.entries(group ?? {}).sort());

export function groupLabel(group: Row["group"]): string {
  const values = Object.values(group ?? {});
  return values.length
    ? values.map((v) => (v === "" ? EMPTY : (v ?? "(none)"))).join(" · ")
    : "All";
}

const timesOf = (total: Answer) => total.data.map((row) => Date.parse(row.time ?? ""));

export const beforeKey = (aggregate: string) => `${aggregate}-before`;

/** One line for each aggregate, and pale ones for the compared period. */
export function totalSeries(q: Question, total: Answer): { times: number[]; series: Series[] } {
  const kind = pictureOf(q) === "bar" ? "bar" : "line";
  const series = aggregatesOf(q).flatMap((name, i): Series[] => {
    const color = SERIES_COLORS[i % SERIES_COLORS.length] ?? "";
    const now: Series = {
      key: name,
      label: name,
      values: total.data.map((row) => row.values[name] ?? null),
      color,
      kind,
    };
    if (!q.compare) return [now];
    const then = total.data.map((row) => row.compare?.values[name] ?? null);
    return [
      now,
      {
        key: beforeKey(name),
        label: `${name}, before`,
        values: then,
        color,
        kind: "line",
        isFaint: true,
      },
    ];
  });
  return { times: timesOf(total), series };
}

/** The key of the series for all groups that have none of their own. */
export const REST = "other";

/** One line for each of the top groups, the largest first, and a pale one for all others. */
export function groupSeries(
  q: Question,
  parts: Answer,
  total: Answer,
): { times: number[]; series: Series[] } {
  const kind = pictureOf(q) === "bar" ? "bar" : "line";
  const aggregate = aggregatesOf(q)[0] ?? "count";
  const times = timesOf(total);
  const place = new Map(times.map((time, i) => [time, i]));
  const empty = isSum(q) ? 0 : null;
  // The groups may be unknown in a step whose total is known.
  const withValue = (answer: Answer) =>
    answer.data.filter((row) => (row.values[aggregate] ?? null) !== null);
  const known = new Set(withValue(canCombine(parts, total) ? total : parts).map((row) => row.time));
  const covered = total.data.map((row) => (known.has(row.time) ? empty : null));
  const found = new Map<string, { label: string; values: (number | null)[]; sum: number }>();
  for (const row of parts.data) {
    const key = row.rest ? REST : groupKey(row.group);
    // The rest has the same name in every dimension.
    const label = (row.rest && Object.values(row.group ?? {})[0]) || groupLabel(row.group);
    const line = found.get(key) ?? { label, values: [...covered], sum: 0 };
    const at = place.get(Date.parse(row.time ?? ""));
    const value = row.values[aggregate] ?? null;
    if (at !== undefined) line.values[at] = value;
    line.sum += value ?? 0;
    found.set(key, line);
  }
  const rest = found.get(REST);
  found.delete(REST);
  const series = [...found]
    .sort(([, a], [, b]) => b.sum - a.sum)
    .map(([key, { label, values }], i): Series => {
      return { key, label, values, color: SERIES_COLORS[i % SERIES_COLORS.length] ?? "", kind };
    });
  if (rest?.values.some((value) => value))
    series.push({
      key: REST,
      label: rest.label,
      values: rest.values,
      color: "var(--series-8)",
      kind,
      isFaint: true,
    });
  return { times, series };
}

/**
 * Returns the total minus the `shown` groups; null if groups are not additive, or if the answers
 * cannot be combined.
 */
export function restOf(
  shown: Row[],
  ranked: Answer | undefined,
  whole: Answer | undefined,
  aggregate: string,
): number | null {
  const all = whole?.data[0]?.values[aggregate];
  if (!ADDITIVE.has(aggregate) || all === null || all === undefined) return null;
  if (!canCombine(ranked, whole)) return null;
  return Math.max(0, all - shown.reduce((sum, row) => sum + (row.values[aggregate] ?? 0), 0));
}

export const shownGroup = (value: string | null | undefined) =>
  value === "" ? EMPTY : (value ?? UNKNOWN);
