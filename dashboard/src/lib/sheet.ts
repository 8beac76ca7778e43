// Tables that a person opens in a spreadsheet.
import { wallClock } from "./zone";

/** So that spreadsheets take it for UTF-8. */
const BYTE_ORDER_MARK = "\uFEFF";

/**
 * An apostrophe makes text of what would be a formula: at the start, behind white space, and behind
 * what ends a cell for a spreadsheet that does not go by commas. As the node does it.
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

/** A moment as spreadsheets read it, by the wall clock of the zone; of a day its date. */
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
