// The Journeys page's query, as stored in the URL.
import { z } from "zod";
import type { JourneyReceipt } from "../../api/journeys/receipt";
import { stepOf } from "../../api/journeys/steps";
import { count, moment, percent } from "../../lib/format";
import { timeOf, type View, viewSchema } from "../../search/view";
import { pageOf, pairsOf } from "../boards/proposal/eventRoles";

export const STEPS_MAX = 20;
export const EXCLUDED_MAX = 8;
export const WINDOWS = ["10m", "1h", "1d", "7d", "30d"] as const;
export const STATES = ["dropped", "open", "excluded", "reached"] as const;
export type State = (typeof STATES)[number];

export const journeySchema = viewSchema.extend({
  steps: z.array(z.string().max(2_000)).max(STEPS_MAX).optional().catch(undefined),
  window: z.enum(WINDOWS).optional().catch(undefined),
  order: z.enum(["strict", "any"]).optional().catch(undefined),
  /** Events that may not come between the steps. */
  exclude: z.array(z.string().max(200)).max(EXCLUDED_MAX).optional().catch(undefined),
  by: z.string().max(200).optional().catch(undefined),
  /** Lists the people who dropped out just before this step. */
  at: z.number().int().min(1).max(STEPS_MAX).optional().catch(undefined),
  state: z.enum(STATES).optional().catch(undefined),
  show: z.enum(["visits", "retention", "paths"]).optional().catch(undefined),
  /** The starting event, for retention and paths. */
  start: z.string().max(200).optional().catch(undefined),
  /** The event that counts as coming back; without it, any does. */
  return: z.string().max(200).optional().catch(undefined),
  period: z.enum(["day", "week", "month"]).optional().catch(undefined),
});
export type Journey = z.infer<typeof journeySchema>;

/**
 * For most things begun on a page, an hour shows who gave up; with a window of days, all of today's
 * people would still be in progress.
 */
export const WINDOW_DEFAULT = "1h";

/** Proposes a likely first funnel from these events: visit, begin something, finish it. */
export function proposedSteps(names: readonly string[]): string[] {
  const [pair] = pairsOf(names);
  const page = pageOf(names);
  if (pair) return [...(page ? [page] : []), pair.begun, pair.done];
  return names.filter((name) => name !== "*").slice(0, 2);
}

const put = (params: URLSearchParams, view: View, tz: string) => {
  const { weekStart, ...time } = timeOf(view);
  for (const [name, value] of Object.entries(time)) params.set(name, value);
  if (weekStart) params.set("week_start", weekStart);
  params.set("tz", tz);
  for (const filter of view.filter ?? []) params.append("filter", filter);
};

/** The events that are excluded; steps in any order have no "between". */
export const excludedIn = (journey: Journey): string[] =>
  journey.order === "any" ? [] : (journey.exclude ?? []);

/**
 * Returns the funnel query without its time range, so that callers can choose another. `isLater`:
 * the grouping property comes from a step after the first.
 */
export function funnelQuery(
  steps: readonly string[],
  journey: Journey,
  tz: string,
  isLater = false,
): string {
  const params = new URLSearchParams({ steps: steps.join(",") });
  put(params, journey, tz);
  params.set("window", journey.window ?? WINDOW_DEFAULT);
  if (journey.order) params.set("order", journey.order);
  const excluded = excludedIn(journey).map((name) => stepOf(name));
  if (excluded.length) params.set("exclude", excluded.join(","));
  if (journey.by) {
    params.set("group_by", journey.by.replaceAll(",", "\\,"));
    params.set("top", "8");
    if (isLater) params.set("touch", "first");
  }
  return params.toString();
}

export function retentionQuery(start: string, journey: Journey, tz: string): string {
  const params = new URLSearchParams({ start: stepOf(start), period: journey.period ?? "day" });
  if (journey.return) params.set("return", stepOf(journey.return));
  put(params, journey, tz);
  return params.toString();
}

/** Returns the query for visits, in total or grouped by a field of their first event. */
export function sessionsQuery(by: string | undefined, journey: Journey, tz: string): string {
  const params = new URLSearchParams(by ? { group_by: by.replaceAll(",", "\\,") } : {});
  put(params, journey, tz);
  return params.toString();
}

export function pathsQuery(journey: Journey, tz: string): string {
  const params = new URLSearchParams(journey.start ? { start: stepOf(journey.start) } : {});
  if (journey.by) params.set("by", journey.by);
  put(params, journey, tz);
  return params.toString();
}

/** Shifts a time back into the compared period; panels may also use `28d`, `52w` and `3mo`. */
function earlier(ms: number, compare: string, from: number, to: number): number {
  const time = new Date(ms);
  const [, count = "1", unit = compare] = /^(\d+)(d|w|mo)$/.exec(compare) ?? [];
  if (unit === "month" || unit === "mo")
    return time.setUTCMonth(time.getUTCMonth() - Number(count));
  if (unit === "year") return time.setUTCFullYear(time.getUTCFullYear() - 1);
  const day = 86_400_000 * Number(count);
  const shifts: Record<string, number> = {
    previous: to - from,
    day,
    d: day,
    week: 7 * day,
    w: 7 * day,
  };
  const shift = shifts[unit] ?? from - Date.parse(compare);
  // An invalid date falls back to the preceding period.
  return ms - (Number.isNaN(shift) ? to - from : shift);
}

/** Returns the same query for an earlier period. */
export function earlierQuery(asked: string, compare: string, receipt: JourneyReceipt): string {
  const [from, to] = [Date.parse(receipt.from), Date.parse(receipt.to)];
  const params = new URLSearchParams(asked);
  for (const name of ["range", "step"]) params.delete(name);
  params.set("from", new Date(earlier(from, compare, from, to)).toISOString());
  params.set("to", new Date(earlier(to, compare, from, to)).toISOString());
  return params.toString();
}

/** Whether events at `time` may no longer be kept; by default, at the start of the range. */
export const isExpired = (receipt: JourneyReceipt | undefined, time = receipt?.from): boolean =>
  Date.parse(time ?? "") < Date.parse(receipt?.kept_since ?? "");

/** Describes in one line what an answer covers, with any problems first. */
export function covered(receipt: JourneyReceipt, tz: string): { text: string; isBad: boolean } {
  const { shards, kept_since: since, sampled, flagged_people: flagged } = receipt;
  const wrong = [
    shards.answered < shards.asked && `${shards.answered} of ${shards.asked} shards answered`,
    since !== null &&
      since > receipt.from &&
      `events are kept from ${moment(Date.parse(since), tz)} on`,
    sampled < 1 && `of some of these events ${percent(sampled)} are kept`,
  ].filter((text) => text !== false);
  if (!receipt.complete && wrong.length === 0)
    wrong.push("some events of this time may be missing or sampled, or have too many groups");
  const told = [
    ...wrong,
    `people who began from ${moment(Date.parse(receipt.from), tz)} on`,
    `${count(receipt.events, "event")} looked at in all`,
    ...(receipt.nameless_events > 0
      ? [
          `${count(receipt.nameless_events, "event")} of nobody: they have no id of a user, a device or a visit`,
        ]
      : []),
    ...(flagged > 0
      ? [`${count(flagged, "person", "people")} with too many events to look at all`]
      : []),
  ];
  return {
    text: told.join(" · ").replace(/^./, (first) => first.toUpperCase()),
    isBad: wrong.length > 0,
  };
}

/** Seconds as people say them. */
export function spokenTime(seconds: number | null): string | null {
  if (seconds === null) return null;
  const units: [number, string][] = [
    [86_400, "days"],
    [3_600, "hours"],
    [60, "min"],
    [1, "s"],
  ];
  const [size, name] = units.find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  const value = seconds / size;
  return `${value < 10 ? Number(value.toFixed(1)) : Math.round(value)} ${name}`;
}
