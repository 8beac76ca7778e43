// The steps of a funnel, as they are written in a question.

/** How a name or a filter stands in `steps`. */
const escaped = (text: string) => text.replace(/[\\,|{}"]/g, "\\$&");

/** One event as a step, with the filters that it has to pass. */
export const stepOf = (event: string, filters: readonly string[] = []): string =>
  escaped(event) +
  (filters.length ? `{${filters.map((filter) => filter.replaceAll("}", "\\}")).join(",")}}` : "");

/** An escaped character, or filters in their braces. */
const MARKED = /\\(.)|\{((?:\\.|[^\\}])*)\}?/gs;

/** The event that a step is, without its filters. */
export const eventIn = (step: string): string => step.replace(MARKED, "$1");

/** The filters of a step, as `stepOf` takes them. */
export const filtersIn = (step: string): string[] =>
  [...step.matchAll(MARKED)]
    .flatMap(([, , inside]) => inside?.match(/(?:\\.|[^\\,])+/gs) ?? [])
    .map((filter) => filter.replaceAll("\\}", "}"));

/**
 * Whether a step is one event, written as `stepOf` writes it: only then it can be taken apart and
 * put together again.
 */
export const isPlain = (step: string): boolean => step === stepOf(eventIn(step), filtersIn(step));

/** The steps of a funnel as it is written: commas within filters part nothing. */
export function stepsIn(text: string): string[] {
  const steps = [""];
  let isInside = false;
  for (const part of text.match(/\\.|[^\\]/gs) ?? []) {
    if (part === "{") isInside = true;
    else if (part === "}") isInside = false;
    if (part === "," && !isInside) steps.push("");
    else steps.push(`${steps.pop()}${part}`);
  }
  return steps.map((step) => step.trim()).filter((step) => step);
}
