// Every page keeps its view in the URL: range, zone, comparison and filters. Parsing never fails:
// invalid parts are ignored.
import { z } from "zod";
import { isZone, midnight, momentOf, wallClock } from "../lib/zone";

export const RANGES = ["1h", "6h", "24h", "7d"] as const;

/**
 * Accepts a text. One of digits only is parsed as a number in URLs that this page did not write.
 */
export const writtenSchema = (max: number) =>
  z
    .union([z.string().max(max), z.int().transform(String)])
    .optional()
    .catch(undefined);

export const viewSchema = z.object({
  range: z
    .string()
    .regex(
      /^(\d{1,4}[mhd]|today|yesterday|(this|last)_(week|month|quarter|year)|last_\d{1,3}_full_(day|week|month)s)$/,
    )
    .optional()
    .catch(undefined),
  from: z.iso.datetime({ offset: true }).optional().catch(undefined),
  to: z.iso.datetime({ offset: true }).optional().catch(undefined),
  tz: z.string().refine(isZone).optional().catch(undefined),
  /** The first day of the week, if it is not Monday. */
  week: z.enum(["sunday", "saturday"]).optional().catch(undefined),
  /** One of the comparisons below, or the start date of the earlier range. */
  compare: z
    .string()
    .regex(/^(previous|day|week|month|year|\d{4}-\d{2}-\d{2})$/)
    .optional()
    .catch(undefined),
  filter: z.array(z.string().max(2_000)).max(20).optional().catch(undefined),
});
export type View = z.infer<typeof viewSchema>;

/** Extracts the parameters shared by all pages; the rest of a URL belongs to one page. */
export const heldOf = (search: object): View => viewSchema.parse(search);

/** A dashboard's URL also says whether it is being edited, and what a new one starts from. */
export const boardSchema = viewSchema.extend({
  edit: z.literal(true).optional().catch(undefined),
  template: z.string().max(20).optional().catch(undefined),
});

/** Dashboards that are shown to others, by name, and for how many seconds each. */
export const shownSchema = viewSchema.extend({
  board: writtenSchema(2_000),
  every: z.number().optional().catch(undefined),
});

/** The time part of a query: a custom range wins over a relative one. */
export function timeOf(
  view: View,
): ({ range: string } | { from: string; to: string }) & { weekStart?: string } {
  const week = view.week ? { weekStart: view.week } : {};
  if (view.from && view.to) return { from: view.from, to: view.to, ...week };
  return { range: view.range ?? "24h", ...week };
}

const UNIT_MS: Record<string, number> = { m: 60_000, h: 3_600_000, d: 86_400_000 };
/** The maximum length of each calendar unit in days, so that a range is never underestimated. */
const CALENDAR_DAYS: Record<string, number> = {
  day: 1,
  week: 7,
  month: 31,
  quarter: 92,
  year: 366,
};

/** The calendar ranges that the node supports; they advance automatically. */
export const CALENDAR = {
  today: "Today",
  yesterday: "Yesterday",
  this_week: "This week",
  last_week: "Last week",
  this_month: "This month",
  last_month: "Last month",
  this_year: "This year",
  last_7_full_days: "Last 7 full days",
} as const;

/** Whether the range ends now; calendar ranges end at midnight. */
export function endsNow(view: View): boolean {
  const time = timeOf(view);
  return "range" in time && /^\d/.test(time.range);
}

/** What a range is called. */
export const rangeName = (range: string): string =>
  (CALENDAR as Record<string, string>)[range] ??
  range.replaceAll("_", " ").replace(/^l/, "L").replace(/^t/, "T");

export function rangeMs(view: View): number {
  const time = timeOf(view);
  if ("from" in time) return Date.parse(time.to) - Date.parse(time.from);
  const calendar = /^(?:today|yesterday|(?:this|last)_(?:(\d+)_full_)?([a-z]+?)s?)$/.exec(
    time.range,
  );
  if (calendar)
    return Number(calendar[1] ?? 1) * (CALENDAR_DAYS[calendar[2] ?? "day"] ?? 1) * 86_400_000;
  return Number.parseInt(time.range, 10) * (UNIT_MS[time.range.slice(-1)] ?? 60_000);
}

const WEEK_BEGINS = { monday: 1, sunday: 0, saturday: 6 };
const MONTHS: Record<string, number> = { month: 1, quarter: 3, year: 12 };

/**
 * Resolves a range to its start and end, as the node does. PromQL needs this, as it has no named
 * ranges.
 */
export function spanOf(
  view: View,
  tz: string,
  nowMs = Date.now(),
): { fromMs: number; toMs: number } {
  const time = timeOf(view);
  if ("from" in time) return { fromMs: Date.parse(time.from), toMs: Date.parse(time.to) };
  const [, day, which, full, unit = "day"] =
    /^(?:(today|yesterday)|(this|last)_(?:(\d+)_full_)?([a-z]+?)s?)$/.exec(time.range) ?? [];
  if (!day && !which) return { fromMs: nowMs - rangeMs(view), toMs: nowMs };
  const [year = 0, month = 1] = wallClock(nowMs, tz).split("-").map(Number);
  const weekday = new Date(`${wallClock(nowMs, tz)}Z`).getUTCDay();
  /**
   * Returns the start of the day, week, month, … that lies `ago` periods before the current one.
   */
  const begin = (ago: number): number => {
    if (unit === "day") return midnight(nowMs, tz, -ago);
    if (unit === "week") {
      return midnight(
        nowMs,
        tz,
        -((weekday - WEEK_BEGINS[view.week ?? "monday"] + 7) % 7) - 7 * ago,
      );
    }
    const months = MONTHS[unit] ?? 1;
    const first = month - 1 - ((month - 1) % months) - months * ago;
    const date = new Date(Date.UTC(year, first, 1)).toISOString().slice(0, "2026-01-31".length);
    return momentOf(`${date}T00:00`, tz) ?? nowMs;
  };
  const isRunning = day === "today" || which === "this";
  return isRunning
    ? { fromMs: begin(0), toMs: begin(-1) }
    : { fromMs: begin(Number(full ?? 1)), toMs: begin(0) };
}

/** The step that gives a readable number of points. */
export function stepFor(view: View): "1m" | "5m" | "15m" | "1h" | "1d" {
  const hours = rangeMs(view) / 3_600_000;
  // People who pick a calendar month expect daily steps.
  const hourlyDaysMax = view.from || endsNow(view) ? 45 : 14;
  if (hours <= 3) return "1m";
  if (hours <= 12) return "5m";
  if (hours <= 48) return "15m";
  if (hours <= 24 * hourlyDaysMax) return "1h";
  return "1d";
}

/**
 * The longest range that is drawn minute by minute, days: 10 080 steps. It stays below what the
 * node pushes (20 000 rows) and is quick to draw; a month of minutes would be neither.
 */
export const FINE_DAYS_MAX = 7;

/** Minute by minute, up to a week; beyond that the step of every other chart. */
export function fineStepFor(view: View): ReturnType<typeof stepFor> {
  return rangeMs(view) <= FINE_DAYS_MAX * 86_400_000 ? "1m" : stepFor(view);
}

/**
 * Returns the number of rows in a time series, to pass as the limit: the node's default is lower.
 */
export function rowsFor(view: View, step: string): number {
  return Math.ceil(rangeMs(view) / (STEP_MS[step] ?? 60_000)) + 2;
}

export const STEP_MS: Record<string, number> = {
  "1m": 60_000,
  "5m": 300_000,
  "15m": 900_000,
  "1h": 3_600_000,
  "1d": 86_400_000,
  "1w": 604_800_000,
  "1mo": 2_629_746_000,
};

export const COMPARISONS = {
  previous: "previous period",
  day: "day before",
  week: "week before",
  month: "month before",
  year: "year before",
} as const;

/** Names the compared period: `month before`, `time from 2025-11-28`. */
export const comparedWith = (compare: string | undefined): string | null =>
  compare ? ((COMPARISONS as Record<string, string>)[compare] ?? `time from ${compare}`) : null;

/** What a step is called; that of a day on which clocks change is 23 or 25 hours long. */
export const stepName = (stepMs: number): string =>
  Object.entries(STEP_MS).find(([, ms]) => ms === stepMs)?.[0] ??
  (stepMs >= MONTH_MS_MIN
    ? "1mo"
    : stepMs >= 6 * 86_400_000
      ? "1w"
      : stepMs >= DAY_MS_MIN
        ? "1d"
        : "step");
const DAY_MS_MIN = 20 * 3_600_000;
const MONTH_MS_MIN = 27 * 86_400_000;

/**
 * Returns the range to zoom to when a step is clicked: that step (a day from midnight to midnight),
 * widened if it is short.
 */
export function zoomOf(startMs: number, stepMs: number, tz: string): { from: string; to: string } {
  const spread = Math.max(0, Math.ceil((ZOOM_MIN_MS - stepMs) / 2 / 60_000)) * 60_000;
  const iso = (ms: number) => new Date(ms).toISOString();
  if (stepMs >= MONTH_MS_MIN) {
    // Months vary in length, and `stepMs` may be that of another month.
    const next = midnight(startMs, tz, 31);
    return {
      from: iso(startMs),
      to: iso(midnight(next, tz, 1 - Number(wallClock(next, tz).slice(8, 10)))),
    };
  }
  if (stepMs >= DAY_MS_MIN)
    return { from: iso(startMs), to: iso(midnight(startMs, tz, Math.round(stepMs / 86_400_000))) };
  return { from: iso(startMs - spread), to: iso(startMs + stepMs + spread) };
}
const ZOOM_MIN_MS = 15 * 60_000;

/** Returns exactly the range of a step. */
export const stepSpanOf = (startMs: number, stepMs: number, tz: string) =>
  stepMs >= ZOOM_MIN_MS
    ? zoomOf(startMs, stepMs, tz)
    : { from: new Date(startMs).toISOString(), to: new Date(startMs + stepMs).toISOString() };
