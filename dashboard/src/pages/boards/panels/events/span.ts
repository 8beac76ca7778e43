// Works out which time a click on a row or a chart stands for.

import type { Row } from "@tallymesh/react";
import { midnight } from "../../../../lib/zone";
import { stepName, stepSpanOf } from "../../../../search/view";
import type { Question } from "../../../explore/question";
import { BEYOND_BUDGET, type Source } from "./sources";

export interface Behind {
  sources: Source[];
  /** The key of the series that was clicked. */
  key?: string | undefined;
  /** The step that was clicked; absent for the whole range. */
  step?: { startMs: number; stepMs: number; covers?: Row["covers"] } | undefined;
  /** The range that was counted, which may begin or end within a step. */
  read?:
    | { from: string; to: string; sampled?: number | undefined; other_share?: number }
    | undefined;
}

/** Where only wide windows are left, a step covers another time than the calendar says. */
export const stepAt = (startMs: number, stepMs: number, rows: Row[] = []): Behind["step"] => ({
  startMs,
  stepMs,
  covers: rows.find(({ time }) => Date.parse(time ?? "") === startMs)?.covers,
});

/** Returns the time to list; null if the compared period has no such step. */
export function spanBehind(behind: Behind, source: Source, tz: string): Question | null {
  const { step } = behind;
  const { query, comparedIn, running } = source;
  const read = comparedIn ? comparedIn.receipt.compared : behind.read;
  // Counts are rounded to whole windows and lists are not, so the receipt's range is the one to ask.
  if (!step)
    return read
      ? { from: read.from, to: read.to }
      : { range: query.range, from: query.from, to: query.to };
  const rows = comparedIn?.data ?? [];
  const at = rows.findIndex(({ time }) => Date.parse(time ?? "") === step.startMs);
  const startMs = comparedIn ? Date.parse(rows[at]?.compare?.time ?? "") : step.startMs;
  if (Number.isNaN(startMs)) return null;
  const covers = comparedIn ? undefined : step.covers;
  const { from, to } = covers ?? stepSpanOf(startMs, step.stepMs, tz);
  // A compared period may begin in the middle of a day or month, and then so do its steps.
  const width = stepName(step.stepMs);
  const isShifted =
    width === "1mo" || (["1d", "1w"].includes(width) && midnight(startMs, tz) !== startMs);
  const end = comparedIn && isShifted ? (rows[at + 1]?.compare?.time ?? read?.to ?? to) : to;
  const firstMs = Date.parse(read?.from ?? from);
  const fromMs =
    running === "total" ? firstMs : Math.max(covers ? Date.parse(from) : startMs, firstMs);
  const toMs = Math.min(Date.parse(end), Date.parse(read?.to ?? to));
  if (fromMs >= toMs) return comparedIn ? null : { from, to };
  return { from: new Date(fromMs).toISOString(), to: new Date(toMs).toISOString() };
}

/** Says how the list differs from the number that was clicked; empty if it does not. */
export function noteBehind({ step, read }: Behind, { note, running }: Source): string {
  const ofRunning =
    running === "total"
      ? "A running total includes every event from the start of the range."
      : `The chart shows an average of ${running} steps. Only this step is listed.`;
  const ofSampling =
    (read?.sampled ?? 1) < 1 && "Only the events that sampling has kept are listed.";
  const ofBudget = Boolean(read?.other_share) && !note?.includes(BEYOND_BUDGET) && BEYOND_BUDGET;
  return [note, step && running && ofRunning, ofSampling, ofBudget].filter(Boolean).join(" ");
}
