// Values that a text leaves open: `$country`. Its first lines may say their types and defaults, as
// those of named queries do.
import type { Values } from "../../../api/sql";

export interface Parameter {
  name: string;
  type: string;
  /** Null where somebody has to say it. */
  value: string | null;
  about: string;
}

const DECLARED = /^--\s*parameter\s+(\w+)\s*:\s*(\w+)\s*(?:=\s*(.*?))?\s*(?:--\s*(.*?))?\s*$/;

/** What the text has outside of quotations and comments. */
const bare = (text: string) =>
  text.replace(/'(?:[^']|'')*'|"(?:[^"]|"")*"|--.*|\/\*[\s\S]*?\*\//g, (found) =>
    found.startsWith("--") ? "" : " ",
  );

export function parametersOf(text: string): Parameter[] {
  const declared = text.split("\n").flatMap((line): Parameter[] => {
    const [, name, type, value, about = ""] = DECLARED.exec(line.trim()) ?? [];
    return name && type ? [{ name, type, value: value ?? null, about }] : [];
  });
  const used = new Set([...bare(text).matchAll(/\$([A-Za-z_]\w*)/g)].map(([, name]) => name ?? ""));
  const others = [...used].filter((name) => !declared.some((one) => one.name === name));
  return [...declared, ...others.map((name) => ({ name, type: "text", value: null, about: "" }))];
}

/** Those that still have no value, or one that is none of their type. */
export function missing(parameters: Parameter[], said: Record<string, string>): string[] {
  return parameters.filter((one) => saidValue(one, said) === undefined).map(({ name }) => name);
}

function saidValue(
  { name, type, value }: Parameter,
  said: Record<string, string>,
): Values[string] | undefined {
  const text = said[name] || value;
  if (text === null) return undefined;
  if (type === "integer" || type === "number") {
    const number = Number(text);
    const isGood =
      text.trim() !== "" &&
      Number.isFinite(number) &&
      (type === "number" || Number.isInteger(number));
    return isGood ? number : undefined;
  }
  if (type === "boolean") return /^(true|false)$/.test(text) ? text === "true" : undefined;
  return text;
}

export const valuesOf = (parameters: Parameter[], said: Record<string, string>): Values =>
  Object.fromEntries(parameters.map((one) => [one.name, saidValue(one, said) ?? null]));
