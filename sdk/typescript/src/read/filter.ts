// Writes and parses filters in the API's syntax: `country_code:DE|AT`, `!path^=/docs`,
// `path*=(?i)price`.

export type Likeness = "is" | "contains" | "begins" | "ends" | "matches";

const SIGNS: Record<Likeness, string> = {
  is: ":",
  contains: "*=",
  begins: "^=",
  ends: "$=",
  matches: "~=",
};

export interface Condition {
  dimension: string;
  how: Likeness;
  /** Negates the condition: it holds if none of the values match. */
  isNot?: boolean | undefined;
  /** Ignores case. */
  anyCase?: boolean | undefined;
  /** Any one of these may match; `null` matches a missing value. */
  values: (string | null)[];
}

const escaped = (text: string) => text.replace(/[\\|:,]/g, (c) => `\\${c}`);
const plain = (text: string) => text.replace(/\\(.)/gs, "$1");

/** Encodes a value for a filter: null as nothing, and the empty string as two quotation marks. */
function valueFor(value: string | null): string {
  if (value === null) return "";
  if (value === "") return '""';
  if (value === '""') return '\\"\\"';
  return escaped(value).replace(/^\(\?i\)/, "\\$&");
}

/** A regular expression has escapes of its own; only a comma would end the filter. */
const expressionFor = (text: string | null) =>
  (text ?? "").replace(/\\.|,/gs, (found) => (found === "," ? "\\," : found));

export function filterOf({ dimension, how, isNot, anyCase, values }: Condition): string {
  // A leading `!` would negate the filter, and has no escape.
  const whole = dimension.startsWith("!") ? `properties.${dimension}` : dimension;
  const name = escaped(whole).replace(/([*^$~])=/g, "$1\\=");
  const texts = values.map(how === "matches" ? expressionFor : valueFor);
  return `${isNot ? "!" : ""}${name}${SIGNS[how]}${anyCase ? "(?i)" : ""}${texts.join("|")}`;
}

/**
 * A filter that holds where the dimension has exactly this value (`null`: where it has none), or
 * one of several.
 */
export const filterFor = (dimension: string, ...values: (string | null)[]): string =>
  filterOf({ dimension, how: "is", values });

function textOf(raw: string): string | null {
  if (raw === "") return null;
  return raw === '""' ? "" : plain(raw);
}

/** Splits a text at unescaped `|` characters. */
function parts(text: string): string[] {
  const found = [""];
  for (const piece of text.match(/\\.|[^\\]/gs) ?? []) {
    if (piece === "|") found.push("");
    else found[found.length - 1] += piece;
  }
  return found;
}

/** Parses a filter. Text that is not a filter is treated as a bare dimension. */
export function conditionOf(filter: string): Condition {
  const found = /^(!?)((?:\\.|[^\\:])*?)(:|[*^$~]=)(\(\?i\))?(.*)$/s.exec(filter);
  if (!found) return { dimension: filter, how: "is", values: [null] };
  const [, not, name = "", sign, anyCase, rest = ""] = found;
  const how =
    (Object.keys(SIGNS) as Likeness[]).find((likeness) => SIGNS[likeness] === sign) ?? "is";
  const values =
    how === "matches"
      ? [rest.replace(/\\(.)/gs, (pair, c) => (c === "," ? "," : pair))]
      : parts(rest).map(textOf);
  return { dimension: plain(name), how, isNot: Boolean(not), anyCase: Boolean(anyCase), values };
}

/** The dimension that a filter is about. */
export const dimensionOf = (filter: string): string => conditionOf(filter).dimension;
