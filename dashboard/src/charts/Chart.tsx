// The component for all charts. It draws with recharts, or with uPlot if there are many points;
// each library is loaded when first needed. Each chart can also be shown as a table.
import { ChartSpline, Flag, List, Table2 } from "lucide-react";
import { type KeyboardEvent, lazy, Suspense, useId, useState } from "react";
import { isShown } from "../api/client/session";
import { count, moment, number } from "../lib/format";
import { Skeleton } from "../panels/states";
import { fromWholeStep, stepOf } from "./axis";
import { IncidentLinks } from "./IncidentLinks";
import { useMarks } from "./incidents";
import { Legend } from "./Legend";
import { type ChartProps, needsCanvas } from "./model";
import { useNotes } from "./notes";

const SvgChart = lazy(() => import("./SvgChart"));
const CanvasChart = lazy(() => import("./CanvasChart"));
const NotesDialog = lazy(() => import("./NotesDialog"));

/** Maximum number of rows in a chart's table; the CSV has them all. */
const TABLE_ROWS_MAX = 500;

/** Maximum number of series and notes mentioned in a chart's description. */
const SERIES_SAID_MAX = 8;
const NOTES_SAID_MAX = 8;

export function Chart(given: ChartProps) {
  const whole = fromWholeStep(given);
  const stepMs = stepOf(whole.times, whole.stepMs);
  const notes = useNotes(whole.times, stepMs);
  const incidents = useMarks(whole.times, stepMs);
  const { onEvents } = given;
  const props = { ...whole, notes, incidents, ...(onEvents ? { onPick: onEvents } : {}) };
  const [isNoting, setNoting] = useState(false);
  const Drawn = needsCanvas(props) ? CanvasChart : SvgChart;
  const summary = useId();
  const details = useId();
  const [isTable, setTable] = useState(false);
  return (
    <figure
      className="m-0 flex h-full min-h-0 flex-col"
      aria-labelledby={summary}
      aria-describedby={details}
    >
      <figcaption id={summary} className="sr-only">
        {props.summary}
      </figcaption>
      <p id={details} className="sr-only">
        {inWords(props)}
      </p>
      {isTable ? (
        <DataTable {...props} />
      ) : (
        <div aria-hidden {...room(props.height)}>
          <Suspense fallback={<Skeleton height="h-full" />}>
            <Drawn {...props} />
          </Suspense>
        </div>
      )}
      <IncidentLinks marks={incidents} tz={props.tz} />
      <div className="mt-1.5 flex items-end justify-between gap-4">
        <Legend series={props.series} pickSeries={props.pickSeries} />
        {isShown() ? null : (
          <button
            type="button"
            title="Write on every chart what happened"
            onClick={() => setNoting(true)}
            className="ml-auto inline-flex shrink-0 items-center gap-1 rounded px-1 text-xs text-muted hover:text-ink"
          >
            <Flag size={13} aria-hidden />
            Note
            <span className="sr-only">: {props.summary}</span>
          </button>
        )}
        {onEvents ? (
          <button
            type="button"
            title="The events behind this chart; click a point or bar for its own"
            onClick={() => onEvents()}
            className="inline-flex shrink-0 items-center gap-1 rounded px-1 text-xs text-muted hover:text-ink"
          >
            <List size={13} aria-hidden />
            Events
            <span className="sr-only">: {props.summary}</span>
          </button>
        ) : null}
        <button
          type="button"
          aria-pressed={isTable}
          onClick={() => setTable(!isTable)}
          className="inline-flex shrink-0 items-center gap-1 rounded px-1 text-xs text-muted hover:text-ink"
        >
          {isTable ? <ChartSpline size={13} aria-hidden /> : <Table2 size={13} aria-hidden />}
          {isTable ? "Chart" : "Table"}
          <span className="sr-only">: {props.summary}</span>
        </button>
      </div>
      {isNoting ? (
        <Suspense>
          <NotesDialog
            notes={notes}
            atMs={Math.min(
              Date.now(),
              (props.times.at(-1) ?? Date.now()) + stepOf(props.times, props.stepMs),
            )}
            tz={props.tz}
            onClose={() => setNoting(false)}
          />
        </Suspense>
      ) : null}
    </figure>
  );
}

/**
 * Describes the chart in a few sentences: its time range, and each series' extremes and last
 * complete step.
 */
function inWords(props: ChartProps): string {
  const {
    times,
    series,
    tz,
    lines = [],
    notes = [],
    incidents = [],
    openFromMs,
    isPartial,
  } = props;
  const [first, last] = [times[0], times.at(-1)];
  if (first === undefined || last === undefined) return "There is nothing to show.";
  const print = props.format ?? ((value) => number(value));
  const isOpen = openFromMs !== null && openFromMs !== undefined && openFromMs <= last;
  const parts = [`${count(times.length, "step")} from ${moment(first, tz)} to ${moment(last, tz)}`];
  if (isOpen) parts[0] += ", the last of which is not over yet";
  if (isPartial) parts.push("Some data is missing from it");
  for (const s of series.slice(0, SERIES_SAID_MAX)) {
    let [low, high] = [-1, -1];
    s.values.forEach((value, i) => {
      if (value === null) return;
      if (low < 0 || value < (s.values[low] ?? 0)) low = i;
      if (high < 0 || value > (s.values[high] ?? 0)) high = i;
    });
    const at = (i: number) =>
      `${print(s.values[i] ?? null, s)} at ${moment(times[i] ?? first, tz)}`;
    const recent = s.values.findLastIndex(
      (value, i) => value !== null && !(isOpen && (times[i] ?? 0) >= openFromMs),
    );
    const lately = recent < 0 ? "" : `, at last ${print(s.values[recent] ?? null, s)}`;
    parts.push(
      `${s.label}: ${high < 0 ? "nothing known" : `lowest ${at(low)}, highest ${at(high)}${lately}`}`,
    );
  }
  if (series.length > SERIES_SAID_MAX)
    parts.push(`The table has ${series.length - SERIES_SAID_MAX} more series`);
  for (const line of lines) parts.push(`A line marks ${line.label}`);
  for (const note of notes.slice(0, NOTES_SAID_MAX))
    parts.push(`A note at ${moment(note.atMs, tz)}: ${note.text}`);
  for (const { rule, fromMs, untilMs, says } of incidents.slice(0, NOTES_SAID_MAX)) {
    const until = untilMs === null ? "and lasts" : `until ${moment(untilMs, tz)}`;
    parts.push(`An incident of ${rule} since ${moment(fromMs, tz)} ${until}: ${says}`);
  }
  return `${parts.join(". ")}.`;
}

/** Uses the given height, or else fills the rest of the panel. */
const room = (height: number | undefined) =>
  height
    ? { className: "shrink-0 overflow-y-auto", style: { height } }
    : { className: "min-h-32 flex-1 overflow-y-auto" };

/** Arrow keys move between the rows' buttons, so that a long table is one stop for the Tab key. */
function moveFocus(event: KeyboardEvent<HTMLElement>): void {
  if (event.key !== "ArrowDown" && event.key !== "ArrowUp") return;
  event.preventDefault();
  const row = event.currentTarget.closest("tr");
  const next = event.key === "ArrowDown" ? row?.nextElementSibling : row?.previousElementSibling;
  next?.querySelector("button")?.focus();
}

function DataTable({ times, series, tz, summary, format, height, onEvents }: ChartProps) {
  const print = format ?? ((value) => number(value));
  const first = Math.max(0, times.length - TABLE_ROWS_MAX);
  return (
    <section aria-label={summary} {...room(height)} tabIndex={0}>
      <table className="tabular w-full text-xs" aria-label={summary}>
        {first > 0 ? (
          <caption className="py-1 text-left text-muted">
            The last {TABLE_ROWS_MAX} of {number(times.length)} steps
          </caption>
        ) : null}
        <thead className="sticky top-0 bg-surface text-left text-muted">
          <tr>
            <th scope="col" className="py-1 pr-4 font-medium">
              Time
            </th>
            {series.map((s) => (
              <th key={s.key} scope="col" className="py-1 pr-4 text-right font-medium">
                {s.label}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {times.slice(first).map((time, i) => (
            <tr key={time} className="border-t border-line">
              <th scope="row" className="py-1 pr-4 text-left font-normal whitespace-nowrap">
                {onEvents ? (
                  <button
                    type="button"
                    title="The events behind this row; arrow keys lead to the others"
                    tabIndex={i === 0 ? 0 : -1}
                    onKeyDown={moveFocus}
                    onClick={() => onEvents(time)}
                    className="scroll-mt-8 underline decoration-dotted underline-offset-2"
                  >
                    {moment(time, tz)}
                  </button>
                ) : (
                  moment(time, tz)
                )}
              </th>
              {series.map((s) => (
                <td key={s.key} className="py-1 pr-4 text-right">
                  {print(s.values[first + i] ?? null, s)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}
