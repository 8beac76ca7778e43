// Builds the labels of a funnel's steps, and decides whether it has too few people for a change to
// be meaningful.
import { type FunnelGroup, PEOPLE_MIN } from "../../api/journeys/funnel";
import { eventIn, filtersIn, isPlain, stepsIn } from "../../api/journeys/steps";
import { filterInWords } from "../../lib/filterText";

/** `page_view (page is /pricing)`; a step of several events stays as it is written. */
export function stepInWords(step: string): string {
  if (!isPlain(step)) return step;
  const filters = filtersIn(step).map(filterInWords).join(", ");
  return filters ? `${eventIn(step)} (${filters})` : eventIn(step);
}

export const isAnyOrder = (asked: string): boolean =>
  new URLSearchParams(asked).get("order") === "any";

/**
 * Returns the row labels for a funnel query. If steps may be in any order, row n holds the people
 * who did any n of them.
 */
export function rowNames(asked: string): string[] {
  const steps = stepsIn(new URLSearchParams(asked).get("steps") ?? "");
  if (!isAnyOrder(asked)) return steps.map(stepInWords);
  return steps.map((_, i) =>
    i === 0 ? "Any step" : `${i + 1 === steps.length ? "All" : "Any"} ${i + 1} steps`,
  );
}

/** Whether so few people have finished a funnel that a change may be due to chance. */
export const hasFew = ({ steps }: FunnelGroup): boolean =>
  steps.reduce((people, step) => people - step.open, steps[0]?.people ?? 0) < PEOPLE_MIN;
