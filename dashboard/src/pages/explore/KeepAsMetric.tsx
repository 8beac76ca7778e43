import { conditionOf, type MetricQuery, queryString } from "@tallymesh/react";
import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { Pin } from "lucide-react";
import { useState } from "react";
import type { Result } from "../../api/answers/useAnswer";
import { keepQuery, type Replay, replays } from "../../api/metrics/replays";
import { Dialog } from "../../components/Dialog";
import { number } from "../../lib/format";

const POLL_MS = 500;
const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";

interface KeepAsMetricProps {
  answers: Result[];
  query: MetricQuery;
  onKept: (metric: string) => void;
}

/**
 * Offers to save a query that had to read raw events as a metric, counted from now on and as far
 * back as events are kept.
 */
export function KeepAsMetric({ answers, query, onKept }: KeepAsMetricProps) {
  const [isOpen, setOpen] = useState(false);
  if (!isOpen && !answers.some(({ data }) => data?.receipt.sources.includes("raw"))) return null;
  return (
    <div className="mt-2 flex flex-wrap items-center gap-2 text-xs text-muted">
      This was read out of the events themselves.
      {canBeKept(query) ? (
        <button
          type="button"
          className="inline-flex items-center gap-1.5 rounded-md border border-line px-2 py-1 text-ink hover:bg-raised"
          onClick={() => setOpen(true)}
        >
          <Pin size={13} aria-hidden /> Keep as a metric
        </button>
      ) : null}
      {isOpen ? (
        <Dialog label="Keep as a metric" onClose={() => setOpen(false)}>
          <Form
            query={queryString(query)}
            onDone={(metric) => {
              setOpen(false);
              onKept(metric);
            }}
            onClose={() => setOpen(false)}
          />
        </Dialog>
      ) : null}
    </div>
  );
}

const IDS = ["user_id", "anonymous_id", "session_id"];

/** Whether a metric could answer the query. The node decides this in `metric_for`. */
export function canBeKept({
  metric,
  formula,
  agg = [],
  groupBy = [],
  filters = [],
}: MetricQuery): boolean {
  if (formula !== undefined || agg.some((one) => /^(people|unique|users\()/.test(one)))
    return false;
  const conditions = filters.map(conditionOf);
  const dimensions = [...groupBy, ...conditions.map(({ dimension }) => dimension)];
  if (dimensions.some((name) => IDS.includes(name))) return false;
  // A metric selects its events by name.
  return (
    metric !== "*" ||
    conditions.some(({ dimension, isNot }) => !isNot && /^event(_name)?$/.test(dimension))
  );
}

function Form({
  query,
  onDone,
  onClose,
}: {
  query: string;
  onDone: (metric: string) => void;
  onClose: () => void;
}) {
  const client = useQueryClient();
  const [name, setName] = useState("");
  const keep = useMutation({
    mutationFn: keepQuery,
    onSuccess: () => client.invalidateQueries({ queryKey: ["catalogue"] }),
  });
  const metric = keep.data?.definition.name;
  const list = useQuery({
    queryKey: ["replays"],
    queryFn: ({ signal }) => replays(signal),
    refetchInterval: POLL_MS,
    enabled: Boolean(metric),
  });
  const replay = list.data?.data.find((of) => of.metric === metric) ?? keep.data?.replay;
  return (
    <form
      className="flex flex-col gap-3 p-4"
      onSubmit={(event) => {
        event.preventDefault();
        if (metric) onDone(metric);
        else keep.mutate({ query, name: name.trim() });
      }}
    >
      <h2 className="font-medium">Keep as a metric</h2>
      <p className="text-xs text-muted">
        A metric is counted when events come: its answers are quick, and stay when the events are
        gone. Its past is made from the events there are.
      </p>
      {replay ? (
        <Progress of={replay} />
      ) : (
        <label className="flex flex-col gap-1 text-xs text-muted">
          Name
          <input
            className="rounded-md border border-line bg-transparent px-2.5 py-1.5 text-ink"
            placeholder="named by what it has"
            value={name}
            onChange={(event) => setName(event.target.value)}
          />
        </label>
      )}
      <p role="status" className="min-h-5 text-xs break-words text-muted">
        {keep.error ? keep.error.message : replay ? saidOf(replay) : ""}
      </p>
      <div className="flex justify-end gap-2">
        <button type="button" className={button} onClick={onClose}>
          Close
        </button>
        <button type="submit" className={`${button} font-medium`} disabled={keep.isPending}>
          {metric ? "Show it" : "Keep it"}
        </button>
      </div>
    </form>
  );
}

function Progress({ of }: { of: Replay }) {
  return (
    <>
      <progress
        aria-label="Events that are read"
        className="h-2 w-full appearance-none overflow-hidden rounded-full bg-raised [&::-moz-progress-bar]:bg-accent [&::-webkit-progress-bar]:bg-raised [&::-webkit-progress-value]:bg-accent"
        max={Math.max(of.events, 1)}
        value={of.state === "done" ? Math.max(of.events, 1) : of.read}
      />
      {of.other_events ? (
        <p className="text-xs text-warn">
          It has more groups than its budget allows, so {number(of.other_events)} events count as
          __other__. Raise <code>cardinality.metrics</code>, and replay it.
        </p>
      ) : null}
      {of.left_out.length ? (
        <ul aria-label="Days that are left out" className="text-xs text-warn">
          {of.left_out.map((left) => (
            <li key={left.first}>
              {left.first === left.last ? left.first : `${left.first} to ${left.last}`}: {left.why}
            </li>
          ))}
        </ul>
      ) : null}
    </>
  );
}

function saidOf({ state, metric, read, events, failure }: Replay): string {
  if (state === "failed") return `The past could not be counted: ${failure}`;
  if (state === "done") return `${metric} has all of it now`;
  return `${number(read)} of ${number(events)} events are counted. Until all are, answers come from events`;
}
