// Formats numbers and times for display. An unknown value is a dash, never a zero.

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const fine = new Intl.NumberFormat("en", { maximumSignificantDigits: 4 });

export const UNKNOWN = "–";

export function number(value: number | null | undefined): string {
  if (value === null || value === undefined) return UNKNOWN;
  // Rounding a large number to four significant digits would make it look exact when it is not.
  return Number.isInteger(value) || Math.abs(value) >= 1_000
    ? whole.format(value)
    : fine.format(value);
}

/** Appends the unit, as in `35 %`. An unknown value gets none. */
export const withUnit = (text: string, unit: string | undefined): string =>
  unit && text !== UNKNOWN ? `${text}\u00a0${unit}` : text;

/** `1 shard`, `1,200 shards`. */
export const count = (n: number, one: string, many = `${one}s`): string =>
  `${number(n)} ${n === 1 ? one : many}`;

/**
 * Quotes any text as a single shell word: the user who copies a command did not choose the event
 * names in it.
 */
export const asWord = (text: string): string =>
  /^\w[\w./:-]*$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;

export function short(value: number | null | undefined): string {
  if (value === null || value === undefined) return UNKNOWN;
  return Math.abs(value) < 10_000 ? number(value) : compact.format(value);
}

export function percent(value: number | null | undefined, digits = 1): string {
  return value === null || value === undefined ? UNKNOWN : `${(value * 100).toFixed(digits)} %`;
}

/** Formats a share as a percentage, with one decimal for small shares. */
export const shareText = (value: number | null): string =>
  value === null ? "" : percent(value, value < 0.0995 ? 1 : 0);

/** Formats a dimension value for display. The empty string is a value, too. */
export const shownName = (name: string | null): string =>
  name === "" ? "(empty text)" : (name ?? "(none)");

/** Formats a percentage for an axis, with as many decimals as needed, up to two. */
export function percentTick(value: number): string {
  const digits =
    [0, 1].find((n) => Math.abs(Number((value * 100).toFixed(n)) - value * 100) < 1e-9) ?? 2;
  return percent(value, digits);
}

/** `+- 1.2 %`, or nothing when the figure is exact. */
export function plusMinus(relative: number | undefined): string | null {
  if (!relative) return null;
  if (relative >= 1) return "± 100 % or more";
  return `± ${(relative * 100).toFixed(relative < 0.001 ? 3 : relative < 0.01 ? 2 : 1)} %`;
}

/**
 * Formats a change: `+12.5 %`, `39 times`, or `+0.3 points` for a share. Returns null if there is
 * nothing to compare with.
 */
export function change(
  now: number | null | undefined,
  before: number | null | undefined,
  isShare = false,
): string | null {
  if (now === null || now === undefined || before === null || before === undefined) return null;
  if (isShare) return `${signed((now - before) * 100, 2)} points`;
  if (before === 0) return now === 0 ? "no change" : null;
  return now / before >= 10
    ? `${short(Math.round(now / before))} times`
    : `${signed(((now - before) / Math.abs(before)) * 100, 1)} %`;
}

function signed(value: number, digits: number): string {
  const text = Math.abs(value).toFixed(digits);
  return Number(text) === 0 ? text : `${value < 0 ? "−" : "+"}${text}`;
}

const parts = new Map<string, Intl.DateTimeFormat>();

function formatter(tz: string, options: Intl.DateTimeFormatOptions): Intl.DateTimeFormat {
  const key = `${tz}|${JSON.stringify(options)}`;
  let known = parts.get(key);
  if (!known) {
    known = new Intl.DateTimeFormat("en-GB", { timeZone: tz, hourCycle: "h23", ...options });
    parts.set(key, known);
  }
  return known;
}

/** A tick on a time axis: the hour within two days, the month beyond a year, else the day. */
export function tick(ms: number, tz: string, spanMs: number): string {
  const options: Intl.DateTimeFormatOptions =
    spanMs <= 2 * 86_400_000
      ? { hour: "2-digit", minute: "2-digit" }
      : spanMs <= 366 * 86_400_000
        ? { day: "numeric", month: "short" }
        : { month: "short", year: "numeric" };
  return formatter(tz, options).format(ms);
}

/** This far from now, a date without a year is ambiguous. */
const YEAR_AFTER_MS = 300 * 86_400_000;

/** Formats a time, with the year if that could be ambiguous. */
export function moment(ms: number, tz: string, nowMs = Date.now()): string {
  return formatter(tz, {
    weekday: "short",
    day: "numeric",
    month: "short",
    ...(Math.abs(nowMs - ms) < YEAR_AFTER_MS ? {} : { year: "numeric" as const }),
    hour: "2-digit",
    minute: "2-digit",
  }).format(ms);
}

/** Formats an upcoming time, such as `14:05 tomorrow`. */
export function soon(ms: number, tz: string, nowMs = Date.now()): string {
  const day = (at: number) =>
    formatter(tz, { year: "numeric", month: "numeric", day: "numeric" }).format(at);
  const time = formatter(tz, { hour: "2-digit", minute: "2-digit" }).format(ms);
  if (day(ms) === day(nowMs)) return `${time} today`;
  return day(ms) === day(nowMs + 86_400_000) ? `${time} tomorrow` : moment(ms, tz, nowMs);
}

export function clock(ms: number, tz: string): string {
  return formatter(tz, { hour: "2-digit", minute: "2-digit", second: "2-digit" }).format(ms);
}
