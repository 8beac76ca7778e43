import type { ReactNode } from "react";
import type { Asked, BoardPanel } from "../../../api/dashboards";
import { filtersOf } from "../questions";

/**
 * Maximum number of parts in a ring, as more cannot be told apart. The last combines all others.
 */
export const PARTS_MAX = 6;

/** The props of a panel's chart. */
export interface Shown {
  panel: BoardPanel;
  /** The panel's query. */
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

/** Appends the unit to a figure. */
export const withUnit = (text: string, unit: string | undefined): string =>
  unit ? `${text} ${unit}` : text;
