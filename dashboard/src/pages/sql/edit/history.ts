// Keeps the history of the SQL statements that were run in this browser, the latest first.
import { z } from "zod";

const NAME = "sql";
/** Maximum number of statements remembered, and their maximum length in characters. */
const ENTRIES_MAX = 50;
const TEXT_CHARS_MAX = 20_000;

const entriesSchema = z.array(z.object({ text: z.string(), atMs: z.number() })).catch([]);
export type Entry = z.infer<typeof entriesSchema>[number];

export function remembered(): Entry[] {
  try {
    return entriesSchema.parse(JSON.parse(localStorage.getItem(NAME) ?? "[]"));
  } catch {
    return [];
  }
}

export function remember(text: string, atMs = Date.now()): void {
  if (text.length > TEXT_CHARS_MAX) return;
  const others = remembered().filter((entry) => entry.text !== text);
  try {
    localStorage.setItem(NAME, JSON.stringify([{ text, atMs }, ...others].slice(0, ENTRIES_MAX)));
  } catch {
    // Queries still work in a browser without storage.
  }
}
