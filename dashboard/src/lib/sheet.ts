// Exports tables as CSV files for spreadsheets, escaping text that would be run as a formula.
import { wallClock } from "./zone";

/** So that spreadsheets take it for UTF-8. */
const BYTE_ORDER_MARK = "\uFEFF";

/**
 * Inserts an apostrophe to turn a would-be formula into text: at the start, after white space, and
 * after the cell separators of spreadsheets that do not use commas. The node does the same.
 */
const safe = (text: string) =>
  text
    .replace(/^(?=[\t\r\n])/, "'")
    .replace(/((?:^|[;\t\r\n])[\s\p{Cc}\uFEFF]*)(?=[=+\-@＝＋－＠])/gu, "$1'");

const field = (text: string) =>
  /[";,\t\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;

/** CSV (RFC 4180); null is an empty field. */
export function sheet(columns: string[], rows: (string | number | null)[][]): string {
  const line = (fields: (string | number | null)[]) =>
    fields
      .map((f) => (f === null ? "" : typeof f === "number" ? String(f) : field(safe(f))))
      .join(",");
  return BYTE_ORDER_MARK + [columns, ...rows].map((row) => `${line(row)}\r\n`).join("");
}

/** Formats a time for spreadsheets, in the zone's local time; for daily steps, only the date. */
export function cellOf(ms: number, tz: string, stepMs: number): string {
  const wall = wallClock(ms, tz);
  return stepMs >= 20 * 3_600_000 ? wall.slice(0, "2026-01-31".length) : wall.replace("T", " ");
}

export function download(name: string, content: string | Blob) {
  const link = document.createElement("a");
  const file =
    typeof content === "string" ? new Blob([content], { type: "text/csv;charset=utf-8" }) : content;
  link.href = URL.createObjectURL(file);
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}
