import type { Row } from "@tallymesh/react";
import { groupName } from "../../../api/events/fieldNames";
import { SERIES_COLORS } from "../../../charts/model";
import { number, shareText } from "../../../lib/format";
import { EventsButton } from "./events/EventsButton";
import { PARTS_MAX, withUnit } from "./pictureProps";

const RADIUS = 15.915;

interface RingProps {
  label: string;
  rows: Row[];
  dimensions: string[];
  value: string;
  /** The total of all groups, including those not in `rows`. */
  total: number | null;
  unit: string | undefined;
  onPick: (row: Row) => void;
  /** Opens the events behind a row; undefined if the visitor may not read events. */
  onEvents: ((row: Row) => void) | undefined;
  /** Opens the events of all groups but the `drawn` ones. */
  onOtherEvents: (drawn: Row[]) => void;
}

interface Part {
  /** Absent for the part that combines all other groups. */
  name?: string;
  value: number;
  color: string;
}

/** Returns up to six parts, one of which combines the remaining groups. */
export function partsOf(
  rows: readonly Row[],
  dimensions: readonly string[],
  value: string,
  total: number,
): Part[] {
  const known = rows.map((row) => ({
    name: groupName(row.group, dimensions),
    value: row.values[value] ?? 0,
  }));
  const rest = (parts: typeof known) => total - parts.reduce((sum, part) => sum + part.value, 0);
  // Allow for rounding errors between the sum of the parts and the total.
  const isAll = rest(known) <= total * 1e-6;
  const shown = isAll ? known : known.slice(0, PARTS_MAX - 1);
  const parts = shown.map((part, i): Part => ({ ...part, color: SERIES_COLORS[i] ?? "" }));
  return isAll ? parts : [...parts, { value: rest(shown), color: "var(--series-8)" }];
}

export default function Ring(props: RingProps) {
  const { label, rows, dimensions, value, total, unit, onPick, onEvents, onOtherEvents } = props;
  const whole = total || 1;
  const parts = partsOf(rows, dimensions, value, total ?? 0);
  let begun = 0;
  return (
    <div className="flex h-full items-center gap-6">
      <svg viewBox="0 0 42 42" aria-hidden className="h-full max-h-52 min-w-0 flex-1">
        {parts.map((part) => {
          const length = (100 * part.value) / whole;
          // From the top on, clockwise.
          const offset = 25 - begun;
          begun += length;
          return (
            <circle
              key={part.color}
              cx="21"
              cy="21"
              r={RADIUS}
              fill="none"
              stroke={part.color}
              strokeWidth="6"
              strokeDasharray={`${Math.max(0, length - 0.6)} ${100 - Math.max(0, length - 0.6)}`}
              strokeDashoffset={offset}
            />
          );
        })}
        <text x="21" y="22.6" textAnchor="middle" fontSize="4.6" fontWeight="600" fill="var(--ink)">
          {number(total)}
        </text>
      </svg>
      <ol aria-label={label} className="flex min-w-0 flex-1 flex-col gap-1">
        {parts.map((part, i) => {
          const text = part.name ?? "Other";
          const content = (
            <>
              <span
                aria-hidden
                className="size-2.5 shrink-0 rounded-sm"
                style={{ background: part.color }}
              />
              <span className="min-w-0 flex-1 truncate">{text}</span>
              <span className="tabular text-xs text-muted">{shareText(part.value / whole)}</span>
              <span className="tabular font-medium">{withUnit(number(part.value), unit)}</span>
            </>
          );
          const { name } = part;
          const row = name === undefined ? undefined : rows[i];
          const open = () => (row ? onEvents?.(row) : onOtherEvents(rows.slice(0, i)));
          return (
            <li key={part.color} className="flex">
              {name === undefined && !onEvents ? (
                <span className="flex min-w-0 flex-1 items-center gap-2 px-2 py-1 text-muted">
                  {content}
                </span>
              ) : (
                <button
                  type="button"
                  title={row ? `Show only ${text}` : "Show its events"}
                  className="flex min-w-0 flex-1 items-center gap-2 rounded-md px-2 py-1 text-left hover:bg-raised"
                  onClick={row ? () => onPick(row) : open}
                >
                  {content}
                </button>
              )}
              {onEvents ? <EventsButton name={text} onClick={open} /> : null}
            </li>
          );
        })}
      </ol>
    </div>
  );
}
