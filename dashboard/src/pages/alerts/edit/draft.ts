// Converts a rule between its form state and its saved format.
import { z } from "zod";
import type { Rule } from "../../../api/alerts";
import { eventIn, stepsIn } from "../../../api/journeys/steps";
import { viewSchema, writtenSchema } from "../../../search/view";
import { errorsOf } from "../../boards/proposal/eventRoles";

/** The URL may carry a query to create an alert for. */
export const alertSearchSchema = viewSchema.extend({
  rule: writtenSchema(80),
  incident: z.string().max(80).optional().catch(undefined),
  metric: z.string().max(400).optional().catch(undefined),
  formula: z.string().max(1_000).optional().catch(undefined),
  promql: z.string().max(4_000).optional().catch(undefined),
  /** The steps of a funnel, and the time allowed to complete them. */
  funnel: z.string().max(8_000).optional().catch(undefined),
  window: z.string().max(20).optional().catch(undefined),
  /** What its value is called. */
  called: z.string().max(100).optional().catch(undefined),
  counted: z.string().max(500).optional().catch(undefined),
  per: z.string().max(400).optional().catch(undefined),
  /** The threshold, and whether lower values are worse. */
  limit: z.number().optional().catch(undefined),
  low: z.literal(true).optional().catch(undefined),
  group: z.array(z.string().max(400)).max(4).optional().catch(undefined),
  only: z.array(z.string().max(2_000)).max(20).optional().catch(undefined),
});
export type AlertSearch = z.infer<typeof alertSearchSchema>;

export const WAYS = {
  dropped: "drops by more than",
  rose: "rises by more than",
  changed: "changes by more than",
  ">": "is more than",
  ">=": "is at least",
  "<": "is less than",
  "<=": "is at most",
  given: "has a value",
  unusual: "is unusual for the time of the week",
  absent: "does not come any more",
} as const;
export type Way = keyof typeof WAYS;
export const AGAINST = { hour: "an hour ago", day: "a day ago", week: "a week ago" } as const;

/** What a rule may be about. */
export const KINDS = {
  metric: "a metric",
  formula: "a formula",
  funnel: "a funnel",
  promql: "PromQL",
  fleet: "the nodes",
} as const;
export type Kind = keyof typeof KINDS;
/** Returns the conditions available for a kind of rule. */
export const waysOf = (kind: Kind): Way[] =>
  kind === "metric"
    ? ["dropped", "rose", "changed", ">", ">=", "<", "<=", "unusual", "absent"]
    : kind === "formula"
      ? ["dropped", "rose", "changed", ">", ">=", "<", "<="]
      : kind === "promql"
        ? [">", ">=", "<", "<=", "given"]
        : kind === "funnel"
          ? ["<", "<=", ">", ">="]
          : ["given"];
/** Conditions on what nodes report about themselves. */
export const OF_NODES = [
  "disk_free < 10%",
  "nodes_down > 0",
  "shards_without_majority > 0",
  "certificate < 14d",
  "lag > 1000",
  "clock_off > 1s",
] as const;
export const OVERS = {
  "1m": "a minute",
  "5m": "5 minutes",
  "15m": "15 minutes",
  "30m": "30 minutes",
  "1h": "an hour",
  "6h": "6 hours",
  "1d": "a day",
} as const;

/** The periods for a funnel, whose people are grouped by the quarter hour in which they began. */
export const OVERS_OF_PEOPLE = Object.fromEntries(
  Object.entries(OVERS).filter(([over]) => over !== "1m" && over !== "5m"),
);

/** The time that people have to complete a funnel; they are evaluated once it has passed. */
export const WINDOWS = {
  "10m": "10 minutes",
  "1h": "an hour",
  "6h": "6 hours",
  "1d": "a day",
  "7d": "a week",
} as const;

export interface Draft {
  name: string;
  kind: Kind;
  /** The metric name, the formula, the expression or the funnel steps. */
  metric: string;
  /** What messages call it, where that is not the metric's name. */
  called: string;
  agg: string;
  per: string;
  group: string;
  filter: string;
  way: Way;
  amount: string;
  /** Whether the amount is a percentage, for values that are not inherently shares. */
  isPercent: boolean;
  against: keyof typeof AGAINST;
  over: string;
  /** The funnel's time window. */
  window: string;
  for: string;
  to: string[];
  severity: Rule["severity"];
  /** The time zone that defines the week. */
  tz: string;
  /** The rule's other fields, which are preserved. */
  rest: Omit<Partial<Rule>, "query">;
  /** The version of the rule being edited; null for a new rule. */
  version: number | null;
}

export const NEW: Draft = {
  name: "",
  kind: "metric",
  metric: "",
  called: "",
  agg: "count",
  per: "",
  group: "",
  filter: "",
  way: "dropped",
  amount: "20",
  isPercent: false,
  against: "hour",
  over: "5m",
  window: "1h",
  for: "5m",
  to: [],
  severity: "warning",
  tz: "",
  rest: {},
  version: null,
};

/**
 * Defaults for a funnel rule. A whole day of people would hide a recent drop for hours. They are
 * evaluated by the quarter hour, so there is no need to wait before firing.
 */
export const OF_PEOPLE = { kind: "funnel", way: "<", amount: "30", over: "6h", for: "0s" } as const;

/** Joins a list into one line, escaping commas within items with a backslash. */
const lineOf = (list: readonly string[] = []) =>
  list.map((item) => item.replaceAll(",", "\\,")).join(", ");
const listed = (text: string) =>
  text
    .split(/(?<!\\),/)
    .map((part) => part.trim().replaceAll("\\,", ","))
    .filter((part) => part);
export const isChange = (way: Way) => way === "dropped" || way === "rose" || way === "changed";
/** Whether there is a number to compare with. */
export const hasAmount = (way: Way) => !["absent", "unusual", "given"].includes(way);
/** Whether the value is computed over a period that the user can choose. */
export const hasTime = (draft: Draft) =>
  (draft.kind === "metric" || draft.kind === "formula" || draft.kind === "funnel") &&
  !isChange(draft.way) &&
  draft.way !== "unusual" &&
  draft.way !== "given";
const isPer = (draft: Draft) =>
  draft.kind === "metric" && draft.per.trim() !== "" && !isChange(draft.way);
/** Whether the amount is a percentage. */
export const isShare = (draft: Draft) =>
  hasAmount(draft.way) &&
  (isChange(draft.way) || isPer(draft) || draft.isPercent || draft.kind === "funnel");

export function whenOf(draft: Draft): string {
  if (draft.way === "given") return "";
  if (!hasAmount(draft.way)) return draft.way;
  const amount = `${draft.amount.trim()}${isShare(draft) ? "%" : ""}`;
  return isChange(draft.way)
    ? `${draft.way} > ${amount} ${draft.against}`
    : `${draft.way} ${amount}`;
}

function queryOf(draft: Draft): Rule["query"] {
  const [text, called] = [draft.metric.trim(), draft.called.trim()];
  const name = called ? { name: called } : {};
  if (draft.kind === "fleet") return { metric: "", agg: "count", over: "5m" };
  if (draft.kind === "promql")
    return { metric: "", promql: text, ...name, agg: "count", over: "5m" };
  const over = hasTime(draft) ? draft.over : "5m";
  if (draft.kind === "funnel") {
    const filter = listed(draft.filter);
    return { metric: "", funnel: text, window: draft.window, ...name, agg: "count", over, filter };
  }
  const groups = { group_by: listed(draft.group), filter: listed(draft.filter) };
  const zone = (draft.way === "unusual" || isChange(draft.way)) && draft.tz ? { tz: draft.tz } : {};
  if (draft.kind === "formula")
    return { metric: "", formula: text, ...name, agg: "count", over, ...zone, ...groups };
  return {
    metric: text,
    ...name,
    agg: draft.agg,
    over,
    ...(isPer(draft) && hasAmount(draft.way) ? { per: draft.per.trim() } : {}),
    ...zone,
    ...groups,
  };
}

export function ruleOf(draft: Draft): Rule {
  const { min_events: least, ...rest } = draft.rest;
  return {
    ...rest,
    // Only a PromQL expression itself knows its inputs, so the form does not offer this field for
    // it.
    ...(least && draft.kind !== "promql" ? { min_events: Number(least) } : {}),
    ...(draft.kind === "fleet" ? { fleet: draft.metric.trim() } : {}),
    query: queryOf(draft),
    when: whenOf(draft),
    for: draft.for.trim() || "0s",
    severity: draft.severity,
    to: draft.to,
  };
}

export function draftOf(name: string, rule: Rule, version: number | null): Draft {
  const { query, when, fleet, for: lasts = "0s", to = [], severity, ...rest } = rule;
  const found = /^(dropped|rose|changed|>=|<=|>|<)\s*>?\s*([\d._-]+)(%?)\s*(hour|day|week)?$/.exec(
    when.trim(),
  );
  const kinds = { fleet, promql: query.promql, formula: query.formula, funnel: query.funnel };
  const kind =
    (["fleet", "promql", "formula", "funnel"] as const).find((one) => kinds[one]) ?? "metric";
  const words = when.trim() === "unusual" ? "unusual" : when.trim() === "" ? "given" : "absent";
  // For a share, 0.02 is equivalent to 2%.
  const isFraction =
    found !== null && (query.per !== undefined || kind === "funnel") && found[3] === "";
  const amount = found?.[2] ?? "20";
  return {
    name,
    kind,
    metric: fleet || query.promql || query.formula || query.funnel || query.metric,
    called: query.name ?? "",
    agg: query.agg,
    per: query.per ?? "",
    group: lineOf(query.group_by),
    filter: lineOf(query.filter),
    way: (found?.[1] as Way | undefined) ?? words,
    amount: isFraction ? String(Number((Number(amount) * 100).toPrecision(12))) : amount,
    isPercent: kind !== "metric" && kind !== "funnel" && found?.[3] === "%",
    against: (found?.[4] as Draft["against"] | undefined) ?? "hour",
    // For a funnel, the default period means a day.
    over: kind === "funnel" && query.over === "5m" ? "1d" : query.over,
    window: query.window ?? "1h",
    for: lasts,
    to,
    severity,
    tz: query.tz ?? "",
    rest,
    version,
  };
}

/** Describes a rule with enough detail to tell it from similar ones. */
export function inWords({ query, when, fleet, for: lasts, min_events: least }: Rule): string {
  const share = query.per ? ` per ${query.per}` : "";
  const steps = query.funnel && stepsIn(query.funnel).map(eventIn).join(" → ");
  const asked =
    fleet ?? `${query.promql || query.formula || steps || query.metric}${share} ${when}`.trim();
  const isWithin = !fleet && !query.promql && !steps && /^([<>]|absent)/.test(when);
  return [
    asked,
    ...(steps ? [`with ${query.window ?? "1h"} for each`] : []),
    ...(isWithin ? [`within ${query.over}`] : []),
    ...(lasts && lasts !== "0s" ? [`for ${lasts}`] : []),
    ...(least ? [`from ${least} events on`] : []),
  ].join(", ");
}

/**
 * Returns the alert's name. If none was given, generates a descriptive one that is not yet taken.
 */
export function nameFor(draft: Draft, taken: readonly string[] = []): string {
  if (draft.name.trim()) return draft.name.trim();
  const words: Partial<Record<Way, string>> = {
    ">": "high",
    ">=": "high",
    "<": "low",
    "<=": "low",
    given: "alert",
  };
  const [last] =
    draft.kind === "funnel" ? stepsIn(draft.metric).slice(-1).map(eventIn) : [draft.metric];
  const about = (draft.called.trim() || (last ?? "").trim())
    .replace(/[^\w.-]+/g, "_")
    .replace(/^_+|_+$/g, "");
  const name = `${about.slice(0, 60) || "all"}_${words[draft.way] ?? draft.way}`;
  let free = name;
  for (let next = 2; taken.includes(free); next++) free = `${name}_${next}`;
  return free;
}

function amountOf(limit: number | undefined, isLow: boolean, isShare: boolean): string {
  if (limit !== undefined) return String(Number((limit * (isShare ? 100 : 1)).toPrecision(12)));
  return isShare ? (isLow ? "20" : "2") : "100";
}

/** Builds a draft from the query in the URL, if there is one. */
export function draftFrom(search: AlertSearch): Draft | null {
  const { promql, formula, funnel } = search;
  const kind: Kind = promql ? "promql" : formula ? "formula" : funnel ? "funnel" : "metric";
  const metric = promql ?? formula ?? funnel ?? search.metric;
  if (!metric) return null;
  if (kind === "funnel") {
    const { limit = 0.3, window = NEW.window, only } = search;
    const amount = amountOf(limit, true, true);
    return { ...NEW, ...OF_PEOPLE, metric, window, amount, filter: lineOf(only) };
  }
  const isShare = search.per !== undefined || (kind === "formula" && metric.includes("/"));
  // For most shares, such as sign-ups, lower is worse. For errors, higher is worse.
  const isLow = search.low ?? (isShare && search.limit === undefined && !errorsOf([metric]).length);
  return {
    ...NEW,
    kind,
    metric,
    called: search.called ?? "",
    agg: search.counted ?? "count",
    per: search.per ?? "",
    group: lineOf(search.group),
    filter: lineOf(search.only),
    ...(kind === "metric" && !isShare && search.limit === undefined
      ? {}
      : {
          way: isLow ? ("<" as const) : (">" as const),
          amount: amountOf(search.limit, isLow, isShare),
        }),
    isPercent: kind === "formula" && isShare,
  };
}
