import { defaultParseSearch } from "@tanstack/react-router";

/** Parameters that hold a name or free text, which may happen to look like JSON. */
const TEXTS = [
  "user",
  "search",
  "metric",
  "name",
  "board",
  "rule",
  "incident",
  "by",
  "start",
  "return",
];

/**
 * Parses a query string. The router quotes texts such as `1e3` or `true`, but links made elsewhere
 * do not.
 */
export function parseSearch(query: string): Record<string, unknown> {
  const parsed: Record<string, unknown> = defaultParseSearch(query);
  for (const [name, text] of new URLSearchParams(query)) {
    if (TEXTS.includes(name) && typeof parsed[name] !== "string") parsed[name] = text;
  }
  return parsed;
}
