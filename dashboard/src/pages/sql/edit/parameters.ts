// The parameters of a statement, such as `$country`. Its first lines may declare their types and
// defaults, as in named queries.
import type { Values } from "../../../api/sql";

export interface Parameter {
  name: string;
  type: string;
  /** Null if the user has to supply a value. */
  value: string | null;
  about: string;
}

const DECLARED = /^--\s*parameter\s+(\w+)\s*:\s*(\w+)\s*(?:=\s*(.*?))?\s*(?:--\s*(.*?))?\s*$/;

/** Strips quoted text and comments from a statement. */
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

/** Returns the parameters that have no value yet, or a value of the wrong type. */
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
