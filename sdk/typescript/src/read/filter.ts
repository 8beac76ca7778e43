// Filters as the interface spells them: `country_code:DE|AT`, `!path^=/docs`, `path*=(?i)price`.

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
  /** Holds where it is none of the values. */
  isNot?: boolean | undefined;
  /** Upper and lower case are the same. */
  anyCase?: boolean | undefined;
  /** Any of them; `null` is where there is none. */
  values: (string | null)[];
}

const escaped = (text: string) => text.replace(/[\\|:,]/g, (c) => `\\${c}`);
const plain = (text: string) => text.replace(/\\(.)/gs, "$1");

/** A value as a filter has it; none is nothing, and the empty text is two quotation marks. */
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
  const name = escaped(dimension).replace(/([*^$~])=/g, "$1\\=");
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

/** What stands between the strokes that have no backslash before them. */
function parts(text: string): string[] {
  const found = [""];
  for (const piece of text.match(/\\.|[^\\]/gs) ?? []) {
    if (piece === "|") found.push("");
    else found[found.length - 1] += piece;
  }
  return found;
}

/** What a filter says; what is none is a dimension alone. */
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
