// Chooses a chart for a result from its column types. The chart shows every row, and the table
// beside it shows what the chart leaves out.
import type { Rows } from "../../../api/sql";
import { LongInteger, numberOf } from "../../../lib/longInteger";

/** Maximum number of lines that can be told apart. */
const LINES_MAX = 8;
const BARS_MAX = 50;
const STEPS_MAX = 5_000;

export interface Line {
  name: string;
  values: (number | null)[];
}
export type Picture =
  /**
   * `leavesOut`: some columns are not shown. `isWhole`: every step has a row; otherwise lines would
   * cross unknown values.
   */
  | { kind: "time"; times: number[]; lines: Line[]; isWhole: boolean; leavesOut: boolean }
  | { kind: "bars"; of: string; bars: { name: string | null; value: number | null }[] }
  | { kind: "figures"; figures: { name: string; value: number | null }[] };

const NUMBERS = ["integer", "number"];
const MOMENTS = ["timestamp", "date"];

/** Parses a time. Without a zone it is UTC, like all times from a node. */
export function msOf(value: unknown): number | null {
  if (typeof value !== "string") return null;
  const isDate = /^\d{4}-\d\d-\d\d$/.test(value);
  const ms = Date.parse(
    isDate || /(Z|[+-]\d\d:?\d\d)$/.test(value) ? value : `${value.replace(" ", "T")}Z`,
  );
  return Number.isNaN(ms) ? null : ms;
}

export function pictureOf({ columns, rows }: Pick<Rows, "columns" | "rows">): Picture | null {
  const placesOf = (types: readonly string[]) =>
    columns.flatMap(({ type }, at) => (types.includes(type) ? [at] : []));
  const numbers = placesOf(NUMBERS);
  const [time, ...otherTimes] = placesOf(MOMENTS);
  const [text, ...otherTexts] = placesOf(["text", "boolean"]);
  const [first] = numbers;
  const others =
    columns.length - numbers.length - [time, text].filter((at) => at !== undefined).length;
  if (first === undefined || otherTimes.length || otherTexts.length || others > 0) return null;
  if (time !== undefined) return overTime(columns, rows, time, text, numbers);
  // Bars and figures would print these rounded.
  if (rows.flat().some((value) => value instanceof LongInteger)) return null;
  if (text !== undefined) {
    const bars = rows.map((row) => ({
      name: row[text] === null ? null : String(row[text]),
      value: numberOf(row[first]),
    }));
    const isDrawn =
      bars.length > 1 && bars.length <= BARS_MAX && bars.every(({ value }) => (value ?? 0) >= 0);
    return isDrawn ? { kind: "bars", of: columns[first]?.name ?? "", bars } : null;
  }
  const [only] = rows;
  if (!only || rows.length > 1) return null;
  return {
    kind: "figures",
    figures: numbers.map((at) => ({ name: columns[at]?.name ?? "", value: numberOf(only[at]) })),
  };
}

function overTime(
  columns: Rows["columns"],
  rows: Rows["rows"],
  time: number,
  text: number | undefined,
  numbers: number[],
): Picture | null {
  const moments = rows.map((row) => msOf(row[time]));
  const known = [...new Set(moments.filter((ms) => ms !== null))].sort((a, b) => a - b);
  const steps = withGaps(known);
  if (!steps || moments.includes(null)) return null;
  const at = new Map(steps.map((ms, i) => [ms, i]));
  const lines = new Map<string, Line>();
  const seen = new Set<string>();
  for (const [i, row] of rows.entries()) {
    for (const column of text === undefined ? numbers : numbers.slice(0, 1)) {
      const name =
        text === undefined
          ? (columns[column]?.name ?? "")
          : row[text] === null
            ? "–"
            : String(row[text]);
      const place = `${moments[i]} ${name}`;
      // Two values for one point of a line.
      if (seen.has(place)) return null;
      seen.add(place);
      const line = lines.get(name) ?? { name, values: steps.map(() => null) };
      line.values[at.get(moments[i] ?? 0) ?? 0] = numberOf(row[column]);
      lines.set(name, line);
    }
  }
  const drawn = [...lines.values()];
  if (drawn.length > LINES_MAX) return null;
  const isWhole = drawn.every(({ values }) => values.every((value) => value !== null));
  const leavesOut = text !== undefined && numbers.length > 1;
  return { kind: "time", times: steps, lines: drawn, isWhole, leavesOut };
}

/**
 * Adds the missing steps between the given times; null if they do not form steps. Allows for days
 * and months of varying length.
 */
function withGaps(known: number[]): number[] | null {
  if (known.length < 2) return null;
  const step = Math.min(...known.slice(1).map((ms, i) => ms - (known[i] ?? 0)));
  const all: number[] = [];
  for (const ms of known) {
    for (let last = all.at(-1); last !== undefined && ms - last > 1.5 * step; last = all.at(-1)) {
      if (all.length >= STEPS_MAX) return null;
      all.push(last + step);
    }
    all.push(ms);
  }
  return all;
}
