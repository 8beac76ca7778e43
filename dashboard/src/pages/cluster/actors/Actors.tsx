import { useQuery } from "@tanstack/react-query";
import { actors } from "../../../api/cluster/actors";
import { Cell, Table } from "../../../components/Table";
import { Panel } from "../../../panels/Panel";
import { type Line, linesOf } from "./actorLines";

const POLL_MS = 2_000;
const COLUMNS = [
  { name: "Node" },
  { name: "Actor" },
  { name: "State" },
  { name: "Restarts", isNumber: true },
  { name: "Waiting", isNumber: true },
  { name: "Last failure" },
];

/** Lists each node's actors: whether they are running, their restarts, and their queues. */
export function Actors({ tz }: { tz: string }) {
  const list = useQuery({
    queryKey: ["actors"],
    queryFn: ({ signal }) => actors(signal),
    refetchInterval: POLL_MS,
  });
  return (
    <Panel
      title="Actors"
      hint="What runs on each node; one that fails begins again"
      staleSinceMs={list.isError ? list.dataUpdatedAt : null}
      tz={tz}
    >
      <Table name="Actors" of="actors" columns={COLUMNS}>
        {linesOf(list.data?.data ?? []).map((line) => (
          <Row key={line.key} line={line} />
        ))}
      </Table>
    </Panel>
  );
}

function Row({ line }: { line: Line }) {
  const isWell = line.state === "running" || line.state === "ended";
  return (
    <tr>
      <Cell className="whitespace-nowrap">{line.node}</Cell>
      <Cell className="whitespace-nowrap">{line.name}</Cell>
      <Cell className={`whitespace-nowrap ${isWell ? "text-muted" : "font-semibold"}`}>
        {line.state}
      </Cell>
      <Cell className="tabular text-right">{line.restarts || "–"}</Cell>
      <Cell className="tabular text-right whitespace-nowrap">{line.waiting ?? "–"}</Cell>
      <Cell className="text-xs break-words text-muted">{line.failure ?? ""}</Cell>
    </tr>
  );
}
