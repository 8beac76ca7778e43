import type { Row } from "@tallymesh/react";
import type { ReactNode } from "react";
import { isShown } from "../../../api/client/session";
import { groupName } from "../../../api/events/fieldNames";
import { number, shareText } from "../../../lib/format";
import { Delta } from "../../../panels/Delta";
import { EventsButton } from "./events/EventsButton";
import { withUnit } from "./pictureProps";

interface RankingProps {
  /** Describes the ranking and its order for screen readers. */
  label: string;
  rows: Row[];
  dimensions: string[];
  /** The name of the value that sets the length of the bars. */
  value: string;
  comparedWith: string | null;
  /** Returns a row's share of the total; null while that is unknown. */
  shareOf: (row: Row, isBefore?: boolean) => number | null;
  /**
   * The total is not the sum of the groups, so a change in share says more than a change in value.
   */
  isOfOthers?: boolean;
  unit?: string | undefined;
  /** Beside the value, paler. */
  aside?: (row: Row) => ReactNode;
  onPick: (row: Row) => void;
  /** Opens the events behind a row; undefined if the visitor may not read events. */
  onEvents: ((row: Row) => void) | undefined;
}

/** Groups with a bar each, the largest first; a click shows one of them alone. */
export function Ranking(props: RankingProps) {
  const {
    label,
    rows,
    dimensions,
    value,
    comparedWith,
    shareOf,
    isOfOthers = false,
    unit,
    aside,
    onPick,
    onEvents,
  } = props;
  const max = Math.max(1e-9, ...rows.map((row) => row.values[value] ?? 0));
  return (
    <ol aria-label={label} className="flex h-full flex-col gap-px overflow-y-auto">
      {rows.map((row) => {
        const name = groupName(row.group, dimensions);
        const now = row.values[value] ?? null;
        const before = isOfOthers ? shareOf(row, true) : row.compare?.values[value];
        return (
          <li key={JSON.stringify(row.group)} className="flex min-h-5.5 flex-1">
            <button
              type="button"
              disabled={isShown()}
              onClick={() => onPick(row)}
              title={`Show only ${name}`}
              className="relative flex max-h-10 min-w-0 flex-1 items-center overflow-hidden rounded-md px-3 text-left hover:bg-raised"
            >
              <span
                aria-hidden
                className="absolute inset-y-0 left-0 rounded-md bg-accent/20"
                style={{ width: `${(100 * Math.max(now ?? 0, 0)) / max}%` }}
              />
              <span className="relative min-w-0 flex-1 truncate">{name}</span>
              <span className="relative flex shrink-0 items-baseline gap-3 pl-4">
                {comparedWith ? (
                  <Delta
                    now={isOfOthers ? shareOf(row) : now}
                    before={before}
                    comparedWith={comparedWith}
                    isShare={isOfOthers}
                    isTerse
                  />
                ) : null}
                {aside?.(row)}
                <span className="tabular w-11 text-right text-xs text-muted" data-testid="share">
                  {shareText(shareOf(row))}
                </span>
                <span className="tabular font-medium">{withUnit(number(now), unit)}</span>
              </span>
            </button>
            {onEvents ? <EventsButton name={name} onClick={() => onEvents(row)} /> : null}
          </li>
        );
      })}
    </ol>
  );
}
