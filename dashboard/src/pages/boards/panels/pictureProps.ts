import type { ReactNode } from "react";
import type { Asked, BoardPanel } from "../../../api/dashboards";
import { filtersOf } from "../questions";

/** More parts of a ring are told apart by no eye; the last of them is all others. */
export const PARTS_MAX = 6;

/** What a picture is given. */
export interface Shown {
  panel: BoardPanel;
  /** What it asks. */
  asked: Asked;
  actions?: ReactNode;
}

/** An event that would fill a panel. */
export function eventOf(asked: Asked): string {
  const named = filtersOf(asked).find((filter) => filter.startsWith("event:"));
  return (
    named?.slice("event:".length).split("|")[0] ??
    (asked.metric === "*" || asked.formula ? "page_view" : asked.metric)
  );
}

/** A figure with what it is counted in. */
export const withUnit = (text: string, unit: string | undefined): string =>
  unit ? `${text} ${unit}` : text;
