// Ranks search matches: names before descriptions, and prefixes before other substrings.

export interface Named {
  value: string;
  hint?: string | null | undefined;
}

/** Scores a match: 0 for none, otherwise higher is better. */
export function fitOf({ value, hint }: Named, wanted: string): number {
  const [name, word] = [value.toLowerCase(), wanted.trim().toLowerCase()];
  if (word === "" || name === word) return 1;
  if (name.startsWith(word)) return 0.9;
  // Matches the start of a word within a name: `view` in `page_view`.
  if (new RegExp(`[^\\p{L}\\p{N}]${word.replace(/[.*+?^${}()|[\]\\]/g, "\\$&")}`, "u").test(name))
    return 0.8;
  if (name.includes(word)) return 0.7;
  const all = `${name} ${hint?.toLowerCase() ?? ""}`;
  if (all.includes(word)) return 0.4;
  return word.split(/\s+/).every((part) => all.includes(part)) ? 0.3 : 0;
}

/** Returns the matches, the best first; ties keep their order. */
export const foundIn = <T extends Named>(all: readonly T[], wanted: string): T[] =>
  all
    .map((one) => ({ one, fit: fitOf(one, wanted) }))
    .filter(({ fit }) => fit > 0)
    .sort((a, b) => b.fit - a.fit)
    .map(({ one }) => one);

/** Sorts events before derived metrics: people who type part of a name usually mean the event. */
export const eventsFirst = <T extends { kind: string }>(metrics: readonly T[]): T[] =>
  [...metrics].sort((a, b) => Number(b.kind === "event") - Number(a.kind === "event"));
