import { useQuery } from "@tanstack/react-query";
import { type HeldSchema, schemas } from "../api/events/schemas";
import { Cell, Table } from "../components/Table";
import { asWord, count, number } from "../lib/format";
import { Panel } from "../panels/Panel";
import { CopyLine, Failed, Skeleton } from "../panels/states";
import { useView } from "../search/useView";

const POLL_MS = 5_000;
/** What happens to an event that does not match its schema. */
const MODES = {
  observe: "counts",
  warn: "counts, and the sender is told",
  enforce: "is rejected and kept",
} as const;

export function Schemas() {
  const { tz } = useView();
  const list = useQuery({
    queryKey: ["schemas"],
    queryFn: ({ signal }) => schemas(signal),
    refetchInterval: POLL_MS,
  });
  if (list.isError && !list.data)
    return <Failed error={list.error} onRetry={() => void list.refetch()} />;
  if (!list.data) return <Skeleton height="h-96" />;
  const held = list.data.data.flatMap((of) => of.schemas);
  const without = list.data.data.filter((of) => of.schemas.length === 0);
  const staleSinceMs = list.isError ? list.dataUpdatedAt : null;
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Schemas</h1>
      <Panel
        title="Schemas"
        hint="What events are to look like, and what came to this node that differs"
        staleSinceMs={staleSinceMs}
        tz={tz}
      >
        {held.length === 0 ? (
          <p className="py-6 text-center text-muted">
            No event has one: events may look as they like.
          </p>
        ) : (
          <Table
            name="Schemas"
            of="schemas"
            columns={[
              { name: "Event" },
              { name: "Version" },
              { name: "One that differs" },
              { name: "Checked", isNumber: true },
              { name: "Differ", isNumber: true },
              { name: "How" },
            ]}
          >
            {held.map((of) => (
              <Line key={`${of.schema.event} ${of.schema.version}`} of={of} />
            ))}
          </Table>
        )}
      </Panel>
      {without[0] ? (
        <Panel
          title="Events without a schema"
          hint="A first one is made of what came in during the last day, and rejects nothing"
          staleSinceMs={staleSinceMs}
          tz={tz}
        >
          <CopyLine text={`tallymesh schemas suggest ${asWord(without[0].event)} > schema.json`} />
          <section
            aria-label="List of their names"
            className="mt-3 max-h-80 overflow-auto"
            tabIndex={0}
          >
            <ul className="flex flex-wrap gap-2">
              {without.map(({ event, samples }) => (
                <li
                  key={event}
                  className="rounded-full border border-line px-3 py-1 text-xs break-all"
                >
                  {event} <span className="text-muted">{count(samples, "sample")}</span>
                </li>
              ))}
            </ul>
          </section>
        </Panel>
      ) : null}
    </div>
  );
}

function Line({ of: { schema, found } }: { of: HeldSchema }) {
  return (
    <tr>
      <Cell className="break-all">
        {schema.event}
        {schema.owner ? <span className="block text-xs text-muted">{schema.owner}</span> : null}
      </Cell>
      <Cell className="tabular">{schema.version}</Cell>
      <Cell>{MODES[schema.mode]}</Cell>
      <Cell className="tabular text-right">{number(found.checked)}</Cell>
      <Cell className="tabular text-right">{number(found.differing)}</Cell>
      <Cell>
        {found.differences.length === 0 ? (
          "–"
        ) : (
          <ul className="flex flex-col gap-1">
            {found.differences.map((kind) => (
              <li key={`${kind.field} ${kind.code}`} className="break-words">
                {kind.detail}
                <span className="block text-xs text-muted">
                  {count(kind.events, "event")} from{" "}
                  {kind.sources.map((source) => source ?? "no source").join(", ")}
                </span>
              </li>
            ))}
          </ul>
        )}
      </Cell>
    </tr>
  );
}
