// The input of a chart, independent of the renderer.
import type { Mark } from "./incidents";
import type { Note } from "./notes";

export interface Series {
  key: string;
  label: string;
  /** Same length as `Chart.times`; null where nothing is known. */
  values: (number | null)[];
  /** CSS colour; a role such as `var(--series-1)`. */
  color: string;
  kind: "line" | "bar";
  /** `right`: its own axis, for example a rate beside counts. */
  axis?: "left" | "right";
  /** Drawn dashed and pale: the compared period, or an answer that is not complete. */
  isFaint?: boolean;
  /** Drawn thin, behind the line that smooths it. */
  isNoise?: boolean;
}

export interface ChartProps {
  /** Describes the chart for screen readers. */
  summary: string;
  /** Starts of the steps, epoch milliseconds, ascending. */
  times: number[];
  series: Series[];
  tz: string;
  /** In pixels; by default the chart fills the available space. */
  height?: number;
  /** Length of a step, milliseconds. */
  stepMs?: number;
  /** Formatters for axis values; `right` defaults to a share. */
  axes?: { left?: (value: number) => string; right?: (value: number) => string };
  /**
   * The start of the range that was read. A step that began earlier is partial, and would look like
   * a drop.
   */
  readFromMs?: number | undefined;
  /** The start of the step that is still open, which is drawn differently. */
  openFromMs?: number | null;
  /** Horizontal lines, such as a threshold. */
  lines?: { value: number; label: string; color: string; axis?: "left" | "right" }[];
  /** Notes within the time range; `Chart` adds them. */
  notes?: Note[];
  /** Incidents of the chart's metrics; `Chart` adds them. */
  incidents?: Mark[];
  /** Drawn dashed: shards are missing from it. */
  isPartial?: boolean;
  format?: (value: number | null, series: Series) => string;
  onPick?: (timeMs: number, series: Series) => void;
  /**
   * Opens the events behind a step, or behind the whole chart. If it is given, a click calls this
   * instead of `onPick`.
   */
  onEvents?: (timeMs?: number, series?: Series) => void;
  /** Returns the click handler of a legend entry, or undefined if it is not clickable. */
  pickSeries?: (series: Series) => (() => void) | undefined;
}

/** Above this many points in all, drawing goes to the canvas. */
const SVG_POINTS_MAX = 2_000;
/** The same for the steps of a bar chart, since each bar takes about 1 ms as SVG. */
const SVG_BAR_STEPS_MAX = 200;

export function needsCanvas({ times, series }: Pick<ChartProps, "times" | "series">): boolean {
  if (times.length > SVG_BAR_STEPS_MAX && series.some(({ kind }) => kind === "bar")) return true;
  return times.length * series.length > SVG_POINTS_MAX;
}

/** The part of a step that its bars fill on the canvas. */
const BARS_WIDTH = 0.8;

/** Where the bar of a series stands beside the others, in steps from the start of its step. */
export function barSlot(series: readonly Pick<Series, "kind">[], index: number) {
  const bars = (some: typeof series) => some.filter(({ kind }) => kind === "bar").length;
  const width = BARS_WIDTH / bars(series);
  return { left: (1 - BARS_WIDTH) / 2 + bars(series.slice(0, index)) * width, width };
}

/** A click this close to a line is meant for it, even over a bar; in pixels. */
const LINE_REACH = 8;

/**
 * The series that a click on a step is meant for. `across` is where it lies in the step, from 0 to
 * 1, and `above` how many pixels it is from a series' value; infinity if that has none.
 */
export function clicked<S extends Pick<Series, "kind">>(
  series: readonly S[],
  across: number,
  above: (one: S) => number,
): S | undefined {
  const ranked = series.map((one, index) => {
    const { left, width } = barSlot(series, index);
    const pixels = above(one);
    // Bars are less than 1 from any place in their step, so they rank between near and far lines.
    const ofBar = LINE_REACH + Math.abs(left + width / 2 - across);
    const ofLine = pixels < LINE_REACH ? pixels : pixels + 1;
    return { one, far: one.kind === "bar" && Number.isFinite(pixels) ? ofBar : ofLine };
  });
  return ranked.toSorted((a, b) => a.far - b.far || 0)[0]?.one;
}

export const SERIES_COLORS = Array.from({ length: 8 }, (_, i) => `var(--series-${i + 1})`);
