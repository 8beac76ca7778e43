// Where a time axis has its ticks, and from where on a step is not over yet.
import { offsetMs } from "../lib/zone";
import type { ChartProps, Series } from "./model";

const MINUTE_MS = 60_000;
const DAY_MS = 86_400_000;
/** Distances of ticks that people read easily. */
const TICK_MS = [1, 5, 10, 15, 30, 60, 120, 180, 240, 360, 720, 1_440, 2_880, 10_080, 20_160].map(
  (m) => m * MINUTE_MS,
);

/** Starts of steps at round times of the zone's wall clock, about `ticksMax` at most. */
export function ticksOf(times: readonly number[], tz: string, ticksMax = 8): number[] {
  const [first, last] = [times[0], times.at(-1)];
  if (first === undefined || last === undefined) return [];
  const every =
    TICK_MS.find((ms) => (last - first) / ms <= ticksMax) ??
    Math.ceil((last - first) / ticksMax / DAY_MS) * DAY_MS;
  const ticks = times.filter((ms) => (ms + offsetMs(ms, tz)) % every === 0);
  if (ticks.length >= 2) return ticks;
  // Steps that meet no round time have a tick where they pass one.
  const turn = (ms: number) => Math.floor((ms + offsetMs(ms, tz)) / every);
  const passing = times.filter((ms, i) => i > 0 && turn(ms) !== turn(times[i - 1] ?? ms));
  return passing.length >= 2
    ? passing
    : times.filter((_, i) => i % Math.ceil(times.length / ticksMax) === 0);
}

/** The distance of two steps, milliseconds; of a single one, `fallbackMs`. */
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
  // Days and months differ in length: a step ends where the next one begins.
  const open = times.find((ms, i) => {
    const end = times[i + 1] ?? ms + stepMs;
    return end > now || (isRelative && end === now);
  });
  return open ?? null;
}

/**
 * Where an answer's steps may begin to be drawn; not said where it stands for other times than were
 * asked.
 */
export const readFrom = (
  read: { from: string; rounded?: boolean | undefined } | undefined,
): number | undefined => (read && !read.rounded ? Date.parse(read.from) : undefined);

/** The picture without a first step that is cut off, as long as something is left to be seen. */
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
 * What a line leads through: it ends with the last step that is over, for one that has just begun
 * would be a fall to nothing. Where there is nothing before it, it is shown all the same. Bars
 * stand on the open step.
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
