import { conditionOf, type Likeness } from "@tallymesh/react";

const LIKE: Record<Likeness, [string, string]> = {
  is: ["is", "is not"],
  contains: ["contains", "does not contain"],
  begins: ["begins with", "does not begin with"],
  ends: ["ends with", "does not end with"],
  matches: ["matches", "does not match"],
};

/** `event is login`, `feature is set`, `path contains price in any case`. */
export function filterInWords(filter: string): string {
  const { dimension, how, isNot, anyCase, values } = conditionOf(filter);
  if (how === "is" && values.every((value) => value === null))
    return `${dimension} is ${isNot ? "set" : "not set"}`;
  const texts = values.map((value) => (value === "" ? "the empty text" : (value ?? "none")));
  return `${dimension} ${LIKE[how][isNot ? 1 : 0]} ${texts.join(isNot ? " nor " : " or ")}${anyCase ? " in any case" : ""}`;
}
