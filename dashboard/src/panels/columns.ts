// Turns time series answers into columns. Two answers are aligned by time, not by index: one may be
// a step ahead of the other.
import type { Answer } from "@tallymesh/react";

type Column = (number | null)[];

export const timesOf = (answer: Answer | undefined): number[] =>
  (answer?.data ?? []).map((row) => Date.parse(row.time ?? ""));

export function columnAt(
  times: readonly number[],
  answer: Answer | undefined,
  name: string,
  isBefore = false,
): Column {
  const known = new Map<number, number | null>();
  for (const row of answer?.data ?? []) {
    const values = isBefore ? row.compare?.values : row.values;
    known.set(Date.parse(row.time ?? ""), values?.[name] ?? null);
  }
  return times.map((time) => known.get(time) ?? null);
}

/** Sums a column. Returns null rather than zero if no value is known. */
export function sum(column: Column): number | null {
  const known = column.filter((value) => value !== null);
  return known.length ? known.reduce((total, value) => total + value, 0) : null;
}

/**
 * Returns a moving sum of the known values, whose cost does not grow with `width`: a week has ten
 * thousand minutes.
 */
function around(column: Column, width: number): (i: number) => number | null {
  const half = Math.floor(width / 2);
  const [total, known] = [[0], [0]];
  for (const value of column) {
    total.push((total.at(-1) ?? 0) + (value ?? 0));
    known.push((known.at(-1) ?? 0) + Number(value !== null));
  }
  return (i) => {
    const [from, to] = [Math.max(0, i - half), Math.min(column.length, i + half + 1)];
    const between = (upTo: number[]) => (upTo[to] ?? 0) - (upTo[from] ?? 0);
    return between(known) ? between(total) : null;
  };
}

/**
 * Smooths shares over a moving window of `width` steps: with few events per step, a share is noisy.
 */
export function smoothed(parts: Column, wholes: Column, width: number): Column {
  const [part, whole] = [around(parts, width), around(wholes, width)];
  // Unknown stays unknown, whatever is known around it.
  return wholes.map((own, i) => (own === null ? null : share(part(i), whole(i))));
}

/** Divides two values; null if there is nothing to divide by or either is unknown. */
export function share(
  part: number | null | undefined,
  whole: number | null | undefined,
): number | null {
  return part === null || part === undefined || !whole ? null : part / whole;
}

export const MINUTE_MS = 60_000;

/**
 * Returns the end of the last complete minute, in epoch milliseconds; an answer up to now ends with
 * the minute in progress.
 */
export function wholeMinutesTo(answer: Answer | undefined): number | null {
  const to = Date.parse(answer?.receipt.to ?? "");
  return Number.isNaN(to) ? null : to - MINUTE_MS;
}

/** Returns how to count people: by user id, unless most sessions have none. */
export function unitOf(answer: Answer | undefined): "users" | "sessions" {
  const total = (unit: string) =>
    (answer?.data ?? []).reduce((all, row) => all + (row.values[unit] ?? 0), 0);
  return 2 * total("users") < total("sessions") ? "sessions" : "users";
}
