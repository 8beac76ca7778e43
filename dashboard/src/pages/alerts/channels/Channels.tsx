import { useMutation, useQueryClient } from "@tanstack/react-query";
import { type Channel, removeChannel, tryChannel } from "../../../api/alerts";
import { Cell, Table } from "../../../components/Table";
import { moment } from "../../../lib/format";
import { Panel } from "../../../panels/Panel";
import { TestResult } from "./Deliveries";
import { NewChannel } from "./NewChannel";

const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";

interface ChannelsProps {
  list: Channel[];
  /** The cluster has a mail server, so a mail channel needs only its recipients. */
  hasMail: boolean;
  tz: string;
}

export function Channels({ list, hasMail, tz }: ChannelsProps) {
  return (
    <Panel title="Channels" hint="Where messages go" tz={tz}>
      {list.length === 0 ? null : (
        <Table
          name="Channels"
          of="channels"
          columns={[
            { name: "Name" },
            { name: "Goes to" },
            { name: "Last message" },
            { name: "Change", isNameless: true },
          ]}
        >
          {list.map((channel) => (
            <Row key={channel.name} channel={channel} tz={tz} />
          ))}
        </Table>
      )}
      <div className="mt-3">
        <NewChannel hasMail={hasMail} />
      </div>
    </Panel>
  );
}

function Row({
  channel: { name, kind, host, last, failure },
  tz,
}: {
  channel: Channel;
  tz: string;
}) {
  const client = useQueryClient();
  const test = useMutation({ mutationFn: tryChannel });
  const remove = useMutation({
    mutationFn: removeChannel,
    onSettled: () => client.invalidateQueries({ queryKey: ["alerts"] }),
  });
  const isBusy = remove.isPending || test.isPending;
  return (
    <tr>
      <Cell>{name}</Cell>
      <Cell>
        {kind} <span className="text-muted">{host}</span>
      </Cell>
      <Cell>
        {last === null ? (
          <span className="text-muted">none yet</span>
        ) : (
          <>
            <span className={failure ? "text-bad" : "text-good"}>
              {failure ? "refused" : "taken"}
            </span>{" "}
            {moment(Date.parse(last), tz)}
            {failure ? <span className="block break-words text-muted">{failure}</span> : null}
          </>
        )}
      </Cell>
      <Cell>
        <span className="flex gap-2">
          <button
            type="button"
            disabled={isBusy}
            className={button}
            onClick={() => test.mutate(name)}
          >
            Send a test<span className="sr-only"> to {name}</span>
          </button>
          <button
            type="button"
            disabled={isBusy}
            className={button}
            onClick={() => remove.mutate(name)}
          >
            Remove<span className="sr-only"> {name}</span>
          </button>
        </span>
        <div role="status" className="mt-1 max-w-md">
          {test.isIdle ? null : <TestResult channel={name} test={test} />}
          {remove.error ? <p className="text-bad">{remove.error.message}</p> : null}
        </div>
      </Cell>
    </tr>
  );
}
