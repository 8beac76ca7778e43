// What somebody means who types a part of it: names before descriptions, and those that begin with
// it before those that have it somewhere.

export interface Named {
  value: string;
  hint?: string | null | undefined;
}

/** 0 where it is not meant; else the higher the better. */
export function fitOf({ value, hint }: Named, wanted: string): number {
  const [name, word] = [value.toLowerCase(), wanted.trim().toLowerCase()];
  if (word === "" || name === word) return 1;
  if (name.startsWith(word)) return 0.9;
  // As words of a name begin: `view` in `page_view`.
  if (new RegExp(`[^\\p{L}\\p{N}]${word.replace(/[.*+?^${}()|[\]\\]/g, "\\$&")}`, "u").test(name))
    return 0.8;
  if (name.includes(word)) return 0.7;
  const all = `${name} ${hint?.toLowerCase() ?? ""}`;
  if (all.includes(word)) return 0.4;
  return word.split(/\s+/).every((part) => all.includes(part)) ? 0.3 : 0;
}

/** Those that may be meant, the best first; of equals the first stays first. */
export const foundIn = <T extends Named>(all: readonly T[], wanted: string): T[] =>
  all
    .map((one) => ({ one, fit: fitOf(one, wanted) }))
    .filter(({ fit }) => fit > 0)
    .sort((a, b) => b.fit - a.fit)
    .map(({ one }) => one);

/** Events before what is made of them: most who type a part of a name mean the event. */
export const eventsFirst = <T extends { kind: string }>(metrics: readonly T[]): T[] =>
  [...metrics].sort((a, b) => Number(b.kind === "event") - Number(a.kind === "event"));
