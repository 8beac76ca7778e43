import { ChartSpline, Table2 } from "lucide-react";
import { useState } from "react";
import type { Rows } from "../../../api/sql";
import { Chart } from "../../../charts/Chart";
import { SERIES_COLORS, type Series } from "../../../charts/model";
import { count, moment, number } from "../../../lib/format";
import { offsetMs } from "../../../lib/zone";
import { LostNote } from "../../../panels/LostNote";
import { msOf, type Picture, pictureOf } from "./picture";

/** How many rows the table shows at first; more are available on request. */
const SHOWN = 200;
const HEIGHT = 320;

interface ResultProps {
  rows: Rows;
  tz: string;
  /** In a dashboard panel, the result fills the available space. */
  isPanel?: boolean;
}

/** Shows a chart if the columns suit one, or else a table; the user can switch between them. */
export function Result({ rows, tz, isPanel = false }: ResultProps) {
  const [isTable, setTable] = useState(false);
  const picture = rows.rows.length > 0 ? pictureOf(rows) : null;
  // A chart over time has a table of its own.
  const hasMore = picture?.kind === "bars" || (picture?.kind === "time" && picture.leavesOut);
  return (
    <div className={isPanel ? "flex h-full min-h-0 flex-col" : "flex flex-col gap-2"}>
      <Uncounted rows={rows} tz={tz} />
      <LostNote lost={rows.receipt?.lost} tz={tz} />
      {rows.receipt?.expired?.map(({ table, before }) => (
        <p key={table} role="note" className="mb-1 text-xs text-warn">
          Some rows of {table} before {moment(Date.parse(before), tz)} are no longer kept.
        </p>
      ))}
      {rows.rows.length === 0 ? (
        <p className="py-10 text-center text-muted">No rows.</p>
      ) : picture && !isTable ? (
        <Drawn picture={picture} tz={tz} isPanel={isPanel} />
      ) : (
        <DataTable rows={rows} tz={tz} isPanel={isPanel} />
      )}
      {hasMore ? (
        <button
          type="button"
          aria-pressed={isTable}
          onClick={() => setTable(!isTable)}
          className="inline-flex items-center gap-1 self-end rounded px-1 text-xs text-muted hover:text-ink"
        >
          {isTable ? <ChartSpline size={13} aria-hidden /> : <Table2 size={13} aria-hidden />}
          {isTable ? "Show the chart" : "Show as a table"}
        </button>
      ) : null}
    </div>
  );
}

/** Warns of metrics that lack events. Only the first is explained, to leave room in a panel. */
function Uncounted({ rows, tz }: ResultProps) {
  const [first, ...others] = rows.receipt?.uncounted ?? [];
  if (!first) return null;
  return (
    <p role="note" className="mb-1 text-xs text-warn">
      {first.metric} may be too low before {moment(Date.parse(first.to), tz)}, because events
      arrived before it was defined. To count those that are kept: <code>{first.backfill}</code>
      {others.length > 0 ? (
        <span title={others.map(({ metric }) => metric).join(", ")}>
          {` (likewise for ${count(others.length, "other metric")})`}
        </span>
      ) : null}
    </p>
  );
}

function Drawn({ picture, tz, isPanel }: { picture: Picture; tz: string; isPanel: boolean }) {
  if (picture.kind === "figures") {
    return (
      <dl className="flex flex-wrap gap-x-10 gap-y-4 py-2">
        {picture.figures.map(({ name, value }) => (
          <div key={name} className="flex flex-col-reverse">
            <dt className="text-muted">{name}</dt>
            <dd className="tabular text-4xl font-semibold tracking-tight">{number(value)}</dd>
          </div>
        ))}
      </dl>
    );
  }
  if (picture.kind === "bars") return <Bars {...picture} />;
  const series = picture.lines.map(
    ({ name, values }, i): Series => ({
      key: `s${i}`,
      label: name,
      values,
      color: SERIES_COLORS[i % SERIES_COLORS.length] ?? "",
      kind: picture.isWhole ? "line" : "bar",
    }),
  );
  return (
    <Chart
      summary={`${picture.lines.map(({ name }) => name).join(", ")} over time`}
      times={picture.times}
      series={series}
      tz={tz}
      {...(isPanel ? {} : { height: HEIGHT })}
    />
  );
}

function Bars({ of, bars }: Extract<Picture, { kind: "bars" }>) {
  const max = Math.max(1e-9, ...bars.map(({ value }) => value ?? 0));
  return (
    <ol aria-label={of} className="flex min-h-0 flex-col gap-px overflow-y-auto">
      {bars.map(({ name, value }, i) => (
        <li
          // biome-ignore lint/suspicious/noArrayIndexKey: rows have no other name; two may say the same
          key={i}
          className="relative flex h-7 shrink-0 items-center overflow-hidden rounded-md px-3"
        >
          <span
            aria-hidden
            className="absolute inset-y-0 left-0 rounded-md bg-accent/20"
            style={{ width: `${(100 * (value ?? 0)) / max}%` }}
          />
          <span className="relative min-w-0 flex-1 truncate">{name ?? "–"}</span>
          <span className="tabular relative pl-4 font-medium">{number(value)}</span>
        </li>
      ))}
    </ol>
  );
}

/**
 * Formats a cell: timestamps in the zone's local time, and numbers as they are, since one may be a
 * year.
 */
function shown(value: unknown, type: string, tz: string): string {
  if (value === null || value === undefined) return "–";
  const ms = type === "timestamp" ? msOf(value) : null;
  if (ms !== null)
    return new Date(ms + offsetMs(ms, tz)).toISOString().slice(0, 19).replace("T", " ");
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}

function DataTable({
  rows: { columns, rows },
  tz,
  isPanel,
}: {
  rows: Rows;
  tz: string;
  isPanel: boolean;
}) {
  const [shownMax, setShownMax] = useState(SHOWN);
  const isNumber = (type: string | undefined) => type === "integer" || type === "number";
  return (
    <>
      <section
        aria-label="Rows"
        className={`overflow-auto ${isPanel ? "min-h-0 flex-1" : "max-h-[60vh]"}`}
        tabIndex={0}
      >
        <table className="tabular w-full text-left text-xs" aria-label="Rows">
          <thead className="sticky top-0 bg-surface text-muted">
            <tr>
              {columns.map(({ name, type }, at) => (
                <th
                  // biome-ignore lint/suspicious/noArrayIndexKey: a column is its place; two may have one name
                  key={at}
                  scope="col"
                  className={`py-1 pr-6 font-medium ${isNumber(type) ? "text-right" : ""}`}
                >
                  {name}
                </th>
              ))}
            </tr>
          </thead>
          <tbody className="divide-y divide-line">
            {rows.slice(0, shownMax).map((row, i) => (
              // biome-ignore lint/suspicious/noArrayIndexKey: a row is its place
              <tr key={i}>
                {row.map((value, at) => (
                  <td
                    // biome-ignore lint/suspicious/noArrayIndexKey: as above
                    key={at}
                    className={`max-w-96 truncate py-1 pr-6 ${isNumber(columns[at]?.type) ? "text-right" : ""}`}
                    title={
                      typeof value === "string" || typeof value === "object"
                        ? shown(value, "", tz)
                        : undefined
                    }
                  >
                    {shown(value, columns[at]?.type ?? "", tz)}
                  </td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </section>
      {rows.length > shownMax ? (
        <button
          type="button"
          onClick={() => setShownMax(rows.length)}
          className="self-start rounded-md border border-line px-2 py-1 text-xs hover:bg-raised"
        >
          Show all {count(rows.length, "row")}
        </button>
      ) : null}
    </>
  );
}
