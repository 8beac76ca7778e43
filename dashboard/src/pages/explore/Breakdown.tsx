import type { Row } from "@tallymesh/react";
import { count, number, shareText, withUnit } from "../../lib/format";
import { share } from "../../panels/columns";
import { groupKey, groupLabel } from "./question";

export function Breakdown({
  rows,
  top,
  rest,
  total,
  aggregate,
  unit,
  isCut,
  summary,
  onPick,
  onOtherEvents,
}: {
  rows: Row[];
  /** How many bars are drawn; the table and the CSV have all groups. */
  top: number;
  /**
   * The total of the groups without a bar: null while unknown, undefined if groups are not
   * additive.
   */
  rest: number | null | undefined;
  /**
   * The total of all groups, on which shares are based; null if it is unknown or they are not
   * additive.
   */
  total: number | null;
  aggregate: string;
  /** The unit of the values. */
  unit: string | undefined;
  /** Whether some groups are missing from `rows`. */
  isCut: boolean;
  /** Describes the bars for screen readers. */
  summary: string;
  onPick: (group: Row["group"]) => void;
  /** Opens the events of all groups but the `drawn` ones. */
  onOtherEvents: (drawn: Row[]) => void;
}) {
  const shown = rows.slice(0, top);
  const max = Math.max(0, ...shown.map((row) => Math.abs(row.values[aggregate] ?? 0))) || 1;
  return (
    <>
      <ol aria-label={summary} className="flex flex-col gap-1.5">
        {shown.map((row) => {
          const value = row.values[aggregate] ?? null;
          const before = row.compare?.values[aggregate];
          return (
            <li key={groupKey(row.group)}>
              <button
                type="button"
                disabled={!row.group}
                onClick={() => onPick(row.group)}
                className="relative block w-full overflow-hidden rounded-md px-3 py-1.5 text-left hover:bg-raised"
              >
                <span
                  aria-hidden
                  className="absolute inset-y-0 left-0 rounded-md bg-accent/20"
                  style={{ width: `${(100 * Math.abs(value ?? 0)) / max}%` }}
                />
                <span className="relative flex justify-between gap-4">
                  <span className="truncate">{groupLabel(row.group)}</span>
                  <span className="tabular shrink-0 font-medium">
                    {total === null ? null : (
                      <span className="mr-3 text-xs font-normal text-muted">
                        {shareText(share(value, total))}
                      </span>
                    )}
                    {withUnit(number(value), unit)}
                    {row.compare ? (
                      <span className="ml-2 font-normal text-muted">
                        {withUnit(number(before), unit)} before
                      </span>
                    ) : null}
                  </span>
                </span>
              </button>
            </li>
          );
        })}
        {rows.length > top && rest !== undefined ? (
          <li>
            <button
              type="button"
              title="Show its events"
              onClick={() => onOtherEvents(shown)}
              className="flex w-full justify-between gap-4 rounded-md border border-dashed border-line px-3 py-1.5 text-muted hover:bg-raised"
            >
              <span>Other</span>
              <span className="tabular font-medium">
                {total === null ? null : (
                  <span className="mr-3 text-xs font-normal">{shareText(share(rest, total))}</span>
                )}
                {number(rest)}
              </span>
            </button>
          </li>
        ) : null}
      </ol>
      {rows.length > top ? (
        <p className="mt-2 text-xs text-muted">
          The largest {top} of {count(rows.length, "group")}
          {isCut ? " and more" : ""}; the {isCut ? "CSV" : "table"} has them all.
        </p>
      ) : null}
    </>
  );
}
