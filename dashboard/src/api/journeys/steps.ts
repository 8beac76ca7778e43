// Writes and parses the `steps` parameter of a funnel query: event names, each with optional
// filters in braces.

/** Escapes a name or a filter for use in `steps`. */
const escaped = (text: string) => text.replace(/[\\,|{}"]/g, "\\$&");

/** One event as a step, with the filters that it has to pass. */
export const stepOf = (event: string, filters: readonly string[] = []): string =>
  escaped(event) +
  (filters.length ? `{${filters.map((filter) => filter.replaceAll("}", "\\}")).join(",")}}` : "");

/** An escaped character, or filters in their braces. */
const MARKED = /\\(.)|\{((?:\\.|[^\\}])*)\}?/gs;

/** Returns a step's event name, without its filters. */
export const eventIn = (step: string): string => step.replace(MARKED, "$1");

/** The filters of a step, as `stepOf` takes them. */
export const filtersIn = (step: string): string[] =>
  [...step.matchAll(MARKED)]
    .flatMap(([, , inside]) => inside?.match(/(?:\\.|[^\\,])+/gs) ?? [])
    .map((filter) => filter.replaceAll("\\}", "}"));

/**
 * Whether a step is a single event in the form that `stepOf` writes. Only then can it be parsed and
 * rebuilt.
 */
export const isPlain = (step: string): boolean => step === stepOf(eventIn(step), filtersIn(step));

/** Splits a funnel into its steps. Commas inside filters are not separators. */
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
