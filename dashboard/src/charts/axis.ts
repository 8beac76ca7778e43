// Chooses the ticks of a time axis, and finds the step that is still open.
import { offsetMs } from "../lib/zone";
import type { ChartProps, Series } from "./model";

const MINUTE_MS = 60_000;
const DAY_MS = 86_400_000;
/** Tick intervals that are easy to read. */
const TICK_MS = [1, 5, 10, 15, 30, 60, 120, 180, 240, 360, 720, 1_440, 2_880, 10_080, 20_160].map(
  (m) => m * MINUTE_MS,
);

/** Returns up to about `ticksMax` ticks: steps that start at round local times. */
export function ticksOf(times: readonly number[], tz: string, ticksMax = 8): number[] {
  const [first, last] = [times[0], times.at(-1)];
  if (first === undefined || last === undefined) return [];
  const every =
    TICK_MS.find((ms) => (last - first) / ms <= ticksMax) ??
    Math.ceil((last - first) / ticksMax / DAY_MS) * DAY_MS;
  const ticks = times.filter((ms) => (ms + offsetMs(ms, tz)) % every === 0);
  if (ticks.length >= 2) return ticks;
  // If steps do not start at round times, put a tick wherever they cross one.
  const turn = (ms: number) => Math.floor((ms + offsetMs(ms, tz)) / every);
  const passing = times.filter((ms, i) => i > 0 && turn(ms) !== turn(times[i - 1] ?? ms));
  return passing.length >= 2
    ? passing
    : times.filter((_, i) => i % Math.ceil(times.length / ticksMax) === 0);
}

/**
 * Returns the interval between steps in milliseconds, or `fallbackMs` if there is only one step.
 */
export const stepOf = (times: readonly number[], fallbackMs = MINUTE_MS): number =>
  times.length > 1 ? (times[1] ?? 0) - (times[0] ?? 0) : fallbackMs;

/**
 * The width of an answer's steps: the node may have taken coarser ones than were asked for. A
 * single step is as wide as what was read.
 */
export function widthOf(
  times: readonly number[],
  read: { from: string; to: string } | undefined,
  askedMs = MINUTE_MS,
) {
  return stepOf(times, Math.max(askedMs, read ? Date.parse(read.to) - Date.parse(read.from) : 0));
}

/**
 * The start of the last step when it is not over yet, else null. An answer to a relative range ends
 * now, rounded up to the minute; a custom range may have ended long ago, or not yet.
 */
export function openFrom(
  times: readonly number[],
  stepMs: number,
  to: string | undefined,
  isRelative: boolean,
  nowMs = Date.now(),
): number | null {
  const now = isRelative ? Date.parse(to ?? "") : nowMs;
  // Days and months vary in length: a step ends where the next one begins.
  const open = times.find((ms, i) => {
    const end = times[i + 1] ?? ms + stepMs;
    return end > now || (isRelative && end === now);
  });
  return open ?? null;
}

/**
 * Returns the start of the range that was read; undefined if that range was rounded and so differs
 * from the requested one.
 */
export const readFrom = (
  read: { from: string; rounded?: boolean | undefined } | undefined,
): number | undefined => (read && !read.rounded ? Date.parse(read.from) : undefined);

/** Drops a partial first step from the chart, provided that something is left to show. */
export function fromWholeStep<T extends Pick<ChartProps, "times" | "series" | "readFromMs">>(
  chart: T,
): T {
  const { times, series, readFromMs } = chart;
  const isCut = readFromMs !== undefined && (times[0] ?? readFromMs) < readFromMs;
  if (!isCut || times.length <= 2) return chart;
  return {
    ...chart,
    times: times.slice(1),
    series: series.map((s) => ({ ...s, values: s.values.slice(1) })),
  };
}

/**
 * Returns the values to draw. A line ends at the last complete step, because a step that has just
 * begun would look like a drop to zero. The open step is kept for bars, and if there is no value
 * before it.
 */
export function closedValues(
  series: Series,
  times: readonly number[],
  openFromMs: number | null | undefined,
): Series["values"] {
  const open =
    openFromMs === null || openFromMs === undefined
      ? -1
      : times.findIndex((ms) => ms >= openFromMs);
  const isFirst = series.values.every((value, i) => i >= open || value === null);
  return series.kind === "bar" || open <= 0 || isFirst
    ? series.values
    : series.values.map((value, i) => (i < open ? value : null));
}

/** Returns the indices of points without a neighbour. They make no line, and are drawn as dots. */
export function lonePoints(values: ArrayLike<number | null | undefined>): number[] {
  const isKnown = (i: number) => values[i] !== null && values[i] !== undefined;
  return Array.from(values, (_, i) => i).filter(
    (i) => isKnown(i) && !isKnown(i - 1) && !isKnown(i + 1),
  );
}
