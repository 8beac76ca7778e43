import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { type Deletion, deletions, type Import, imports, takeBack } from "../api/events/imports";
import { Cell, Table } from "../components/Table";
import { count, moment, number } from "../lib/format";
import { Panel } from "../panels/Panel";
import { CopyLine } from "../panels/states";
import { useView } from "../search/useView";

const POLL_MS = 2_000;
const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";
const STATES = {
  planned: "was only tried",
  running: "under way",
  done: "gone",
  failed: "stopped",
} as const;

/** Lists imports by label; each can be undone as a whole. */
export function Imports() {
  const { tz } = useView();
  const client = useQueryClient();
  const [asked, setAsked] = useState<string | null>(null);
  // This list scans all events, so fetch it only once.
  const list = useQuery({
    queryKey: ["imports"],
    queryFn: ({ signal }) => imports(signal),
    staleTime: Infinity,
  });
  const gone = useQuery({
    queryKey: ["deletions"],
    queryFn: async ({ signal }) => (await deletions(signal)).data,
    refetchInterval: ({ state }) =>
      state.data?.some((of) => of.state === "running") ? POLL_MS : false,
  });
  const isUnderWay = gone.data?.some((of) => of.state === "running") ?? false;
  useEffect(() => {
    // Answers only change once the removal has finished, so refresh the list at that point.
    return isUnderWay ? () => void client.invalidateQueries({ queryKey: ["imports"] }) : undefined;
  }, [isUnderWay, client]);
  const trial = useMutation({ mutationFn: takeBack });
  const begin = useMutation({
    mutationFn: takeBack,
    onSuccess: () => {
      setAsked(null);
      return Promise.all(
        ["deletions", "imports"].map((key) => client.invalidateQueries({ queryKey: [key] })),
      );
    },
    // The preview may be outdated, so another attempt begins with a new trial.
    onError: () => setAsked(null),
  });
  const error = begin.error ?? trial.error ?? list.error ?? gone.error;
  const isBusy = trial.isPending || begin.isPending;
  const choose = (label: string) => {
    begin.reset();
    setAsked(label);
    trial.mutate({ label, isTrial: true });
  };
  const takeBackShown = (label: string) =>
    begin.mutate({ label, isTrial: false, preview: trial.data?.preview });
  return (
    <Panel
      title="Imports"
      hint="Events of the last 30 days that came with a label: they can be taken back"
      tz={tz}
    >
      <p role="status" className="min-h-5 text-xs break-words text-muted">
        {error ? error.message : isBusy || list.isPending ? "Looking for them" : ""}
      </p>
      {list.data?.length ? (
        <Table
          name="Imports"
          of="imports"
          columns={[
            { name: "Label" },
            { name: "Events", isNumber: true },
            { name: "Change", isNameless: true },
          ]}
        >
          {list.data.map((of) => (
            <Line key={of.label} of={of} isBusy={isBusy} onChoose={() => choose(of.label)} />
          ))}
        </Table>
      ) : list.data ? (
        <CopyLine text="tallymesh seed --file march.ndjson --import march" />
      ) : null}
      {asked !== null && trial.data && !trial.isPending ? (
        <section aria-label="What would go" className="mt-3 rounded-md border border-line p-3">
          <p>
            {count(trial.data.events, "event")} of <b className="break-all">{asked}</b> would go for
            good: {namesOf(trial.data)}. {effectOf(trial.data)}
          </p>
          <div className="mt-2 flex gap-2">
            <button
              type="button"
              className={button}
              disabled={isBusy}
              onClick={() => takeBackShown(asked)}
            >
              Take them back
            </button>
            <button type="button" className={button} onClick={() => setAsked(null)}>
              Leave them
            </button>
          </div>
        </section>
      ) : null}
      {gone.data?.length ? (
        <ul aria-label="Taken back" className="mt-3 flex flex-col gap-1 text-xs text-muted">
          {gone.data.map((of) => (
            <li key={of.name} className="break-words">
              {moment(Date.parse(of.began), tz)} {of.name}: {count(of.events, "event")},{" "}
              {STATES[of.state]}
              {of.state === "running" && of.to_read
                ? ` (${number(of.read)} of ${number(of.to_read)} read)`
                : ""}
              {of.failure ? `: ${of.failure}` : ""}
              {of.waits ? `: it ${of.waits}` : ""}
              {of.stays.length ? `; may still be counted in ${of.stays.join(", ")}` : ""}
            </li>
          ))}
        </ul>
      ) : null}
    </Panel>
  );
}

const effectOf = ({ stays }: Deletion) =>
  stays.length
    ? `They may still be counted in ${stays.join(", ")}, because metrics that use profiles, or were changed or removed, stay as they are. All other numbers are recomputed without them.`
    : "Every number is recomputed without them.";

const namesOf = ({ days }: Deletion) => {
  const names = [...new Set(days.map((of) => of.event))];
  const dates = [...new Set(days.map((of) => of.day))];
  const range = dates.length > 1 ? `${dates[0]} to ${dates.at(-1)}` : dates[0];
  return `${names.slice(0, 5).join(", ")}${names.length > 5 ? " and others" : ""}, ${range}`;
};

function Line({ of, isBusy, onChoose }: { of: Import; isBusy: boolean; onChoose: () => void }) {
  return (
    <tr>
      <Cell className="break-all">{of.label}</Cell>
      <Cell className="tabular text-right">{number(of.events)}</Cell>
      <Cell className="text-right">
        <button type="button" className={button} disabled={isBusy} onClick={onChoose}>
          Take back
        </button>
      </Cell>
    </tr>
  );
}
