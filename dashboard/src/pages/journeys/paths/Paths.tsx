import { useQuery } from "@tanstack/react-query";
import { Route, Table2 } from "lucide-react";
import { Fragment, useState } from "react";
import { propertiesQuery } from "../../../api/journeys/fields";
import { type Paths as Answer, usePaths } from "../../../api/journeys/paths";
import { Picker } from "../../../components/Picker";
import { Cell, Table } from "../../../components/Table";
import { number, shareText, shownName } from "../../../lib/format";
import { Panel } from "../../../panels/Panel";
import { Failed, NoEventsYet, Skeleton } from "../../../panels/states";
import { covered, isExpired, type Journey, pathsQuery } from "../question";
import { columnOf, drawn, type Flow, flowsOf, type Picked } from "./flows";

interface PathsProps {
  journey: Journey;
  names: string[];
  tz: string;
  onChange: (change: Partial<{ [K in keyof Journey]: Journey[K] | undefined }>) => void;
}

const nameOf = (name: string | null) =>
  name === null ? "(nothing more)" : name === "__other__" ? "(others)" : shownName(name);

/**
 * Shows what people do next, with one column per step that accounts for everybody. Clicking a box
 * shows where its people went.
 */
export function Paths({ journey, names, tz, onChange }: PathsProps) {
  const answer = usePaths(pathsQuery(journey, tz));
  const properties = useQuery(propertiesQuery(journey.start ?? "*", journey, tz)).data ?? [];
  const [isTable, setTable] = useState(false);
  const receipt = answer.data && covered(answer.data.receipt, tz);
  const by = journey.by ?? "event";
  return (
    <>
      <section aria-label="Where paths begin" className="flex flex-wrap items-center gap-2">
        <Picker
          label="From"
          shown={journey.start ?? "anything"}
          options={names.map((value) => ({ value }))}
          selected={journey.start ? [journey.start] : []}
          onToggle={(name) => onChange({ start: name === journey.start ? undefined : name })}
        />
        <Picker
          label="By"
          shown={by}
          options={[...new Set(["event", "page", ...properties])].map((value) => ({ value }))}
          selected={[by]}
          onToggle={(name) => onChange({ by: name === "event" ? undefined : name })}
        />
      </section>
      <Panel
        title="What people do next"
        hint={
          isTable
            ? "Every way from one step to the next"
            : "Lines are the ways of at least 1 % of people; pick a box to see all of its ways"
        }
        tz={tz}
        actions={
          <button
            type="button"
            onClick={() => setTable(!isTable)}
            className="inline-flex items-center gap-1 rounded p-1 text-xs text-muted hover:text-ink"
          >
            {isTable ? <Route size={13} aria-hidden /> : <Table2 size={13} aria-hidden />}
            {isTable ? "Picture" : "Table"}
          </button>
        }
      >
        {answer.isError && !answer.data ? (
          <Failed error={answer.error} onRetry={() => void answer.refetch()} />
        ) : !answer.data ? (
          <Skeleton height="h-56" />
        ) : !answer.data.columns[0]?.length ? (
          names.length ? (
            <p className="py-10 text-center text-muted">
              {isExpired(answer.data.receipt)
                ? "No such paths are kept for this time."
                : "Nobody did that in this time."}
            </p>
          ) : (
            <NoEventsYet event="page_view" />
          )
        ) : isTable ? (
          <Ways flows={flowsOf(answer.data)} />
        ) : (
          <Picture answer={answer.data} />
        )}
        {receipt ? (
          <p className={`mt-3 text-xs ${receipt.isBad ? "text-warn" : "text-muted"}`}>
            {receipt.text}
          </p>
        ) : null}
      </Panel>
    </>
  );
}

/** The vertical distance between boxes, in pixels at the default font size: `h-12` plus `gap-1`. */
const ROW = 52;
const LINE_MAX = 14;

function Picture({ answer }: { answer: Answer }) {
  const [chosen, pick] = useState<Picked | null>(null);
  // The picked box may be missing from a newer answer.
  const picked =
    chosen && answer.columns[chosen.column]?.some(({ name }) => name === chosen.name)
      ? chosen
      : null;
  const flows = drawn(flowsOf(answer), picked, columnOf(answer, 0, null).of);
  const largest = Math.max(...flows.map(({ people }) => people));
  const rows = Math.max(...answer.columns.map((nodes) => nodes.length));
  return (
    <div className="flex flex-col gap-y-3 md:flex-row">
      {answer.columns.map((_, column) => {
        const { nodes, of, isOfPicked } = columnOf(answer, column, picked);
        return (
          // biome-ignore lint/suspicious/noArrayIndexKey: a step is its place
          <Fragment key={column}>
            {column > 0 ? (
              <Lines
                flows={flows.filter((flow) => flow.column === column - 1)}
                largest={largest}
                rows={rows}
              />
            ) : null}
            <div className="min-w-0 md:flex-5">
              <h3 className="h-11 font-medium">
                Step {column + 1}{" "}
                <span
                  className={`tabular block truncate text-xs font-normal ${isOfPicked ? "text-accent" : "text-muted"}`}
                >
                  {isOfPicked ? `of ${number(of)} picked` : `of all ${number(of)}`}
                </span>
              </h3>
              <ol aria-label={`Step ${column + 1}`} className="flex flex-col gap-1">
                {nodes.map(({ name, people }) => {
                  const isPicked = picked?.column === column && picked.name === name;
                  return (
                    <li key={JSON.stringify(name)}>
                      <button
                        type="button"
                        aria-pressed={isPicked}
                        title={nameOf(name)}
                        onClick={() => pick(isPicked ? null : { column, name })}
                        className={`relative block h-12 w-full overflow-hidden rounded-md border px-2 text-left hover:bg-raised ${isPicked ? "border-accent" : "border-line"} ${people ? "" : "text-muted"}`}
                      >
                        <span
                          aria-hidden
                          className="absolute inset-y-0 left-0 bg-accent/20"
                          style={{ width: `${(100 * people) / of}%` }}
                        />
                        <span className="relative block truncate">{nameOf(name)}</span>
                        <span className="tabular relative block truncate text-xs">
                          {people ? `${number(people)} · ${shareText(people / of)}` : "nobody"}
                        </span>
                      </button>
                    </li>
                  );
                })}
              </ol>
            </div>
          </Fragment>
        );
      })}
    </div>
  );
}

/** Draws the links between two columns, each as thick as its number of people. */
function Lines({ flows, largest, rows }: { flows: Flow[]; largest: number; rows: number }) {
  const middle = (row: number) => row * ROW + 24;
  return (
    <svg
      aria-hidden
      viewBox={`0 0 100 ${rows * ROW}`}
      preserveAspectRatio="none"
      className="mt-11 hidden w-0 flex-1 fill-none stroke-accent/35 md:block lg:flex-3"
      style={{ height: `calc(var(--spacing) * ${(rows * ROW) / 4})` }}
    >
      {flows.map(({ fromRow, toRow, people }) => (
        <path
          key={`${fromRow} ${toRow}`}
          d={`M0 ${middle(fromRow)} C50 ${middle(fromRow)} 50 ${middle(toRow)} 100 ${middle(toRow)}`}
          strokeWidth={Math.max(1, (LINE_MAX * people) / largest)}
          vectorEffect="non-scaling-stroke"
        />
      ))}
    </svg>
  );
}

const COLUMNS = [
  { name: "Step" },
  { name: "From" },
  { name: "To" },
  { name: "People", isNumber: true },
  { name: "Share of “From”", isNumber: true },
];

function Ways({ flows }: { flows: Flow[] }) {
  return (
    <Table name="Paths" of="paths" columns={COLUMNS} isWhole>
      {flows.map(({ column, from, to, fromRow, toRow, people, share }) => (
        <tr key={`${column} ${fromRow} ${toRow}`}>
          <Cell className="tabular whitespace-nowrap text-muted">
            {column + 1} to {column + 2}
          </Cell>
          <Cell className="wrap-anywhere">{nameOf(from)}</Cell>
          <Cell className="wrap-anywhere">{nameOf(to)}</Cell>
          <Cell className="tabular text-right">{number(people)}</Cell>
          <Cell className="tabular text-right">{shareText(share)}</Cell>
        </tr>
      ))}
    </Table>
  );
}
