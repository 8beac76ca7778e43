import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { X } from "lucide-react";
import { cancelQuery, type RunningQuery, runningQueries } from "../../api/cluster/runningQueries";
import { Cell, Table } from "../../components/Table";
import { Panel } from "../../panels/Panel";
import { ageText } from "./age";

const POLL_MS = 1_000;
const COLUMNS = [
  { name: "Age" },
  { name: "Question" },
  { name: "Client" },
  { name: "Shards" },
  { name: "Cancel", isNameless: true },
];

/** Lists the queries running on all nodes, the oldest first. */
export function RunningQueries({ tz }: { tz: string }) {
  const client = useQueryClient();
  const list = useQuery({
    queryKey: ["queries"],
    queryFn: ({ signal }) => runningQueries(signal),
    refetchInterval: POLL_MS,
  });
  const cancel = useMutation({
    mutationFn: cancelQuery,
    onSettled: () => client.invalidateQueries({ queryKey: ["queries"] }),
  });
  const queries = list.data?.data ?? [];
  return (
    <Panel
      title="Running queries"
      hint="Of all nodes, the oldest first; live ones as long as somebody watches"
      staleSinceMs={list.isError ? list.dataUpdatedAt : null}
      tz={tz}
    >
      {cancel.isError ? (
        <p role="status" className="text-xs text-muted">
          Not cancelled: {cancel.error.message}
        </p>
      ) : null}
      {queries.length === 0 ? (
        <p className="text-muted">{list.data ? "None: every question is answered." : "…"}</p>
      ) : (
        <Table name="Running queries" of="queries" columns={COLUMNS}>
          {queries.map((query) => (
            <Row key={query.id} query={query} onCancel={() => cancel.mutate(query.id)} />
          ))}
        </Table>
      )}
    </Panel>
  );
}

function Row({ query, onCancel }: { query: RunningQuery; onCancel: () => void }) {
  return (
    <tr>
      <Cell className="tabular whitespace-nowrap">{ageText(query.age_ms)}</Cell>
      <Cell className="font-mono text-xs break-all">{query.question}</Cell>
      <Cell className="text-xs whitespace-nowrap text-muted">
        {query.client ?? query.kind} at {query.node}
      </Cell>
      <Cell className="tabular whitespace-nowrap">
        {query.shards.answered} of {query.shards.asked}
      </Cell>
      <Cell className="text-right">
        <button
          type="button"
          aria-label={`Cancel ${query.id}`}
          title="Cancel"
          onClick={onCancel}
          className="rounded border border-line p-1 hover:bg-raised"
        >
          <X size={12} aria-hidden />
        </button>
      </Cell>
    </tr>
  );
}
