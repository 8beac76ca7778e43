import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { CircleCheck, CircleDashed, CircleHelp, CircleX, Play, Square } from "lucide-react";
import type { ReactNode } from "react";
import {
  type AuditedLayer,
  type Audit as AuditState,
  audit,
  beginAudit,
  cancelAudit,
} from "../../api/cluster/audit";
import { count, moment, number, UNKNOWN } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { Failed, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { headline, LAYERS, readOf, sumsOf, type Verdict, verdictOf } from "./auditText";

/** Polling intervals while an audit is running, and while none is. */
const POLL_RUNNING_MS = 1_000;
const POLL_MS = 10_000;

const when = (time: string, tz: string) => moment(Date.parse(time), tz);
const button =
  "inline-flex items-center gap-1.5 rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";

export function Audit() {
  const { tz } = useView();
  const client = useQueryClient();
  const state = useQuery({
    queryKey: ["audit"],
    queryFn: ({ signal }) => audit(signal),
    refetchInterval: ({ state }) => (state.data?.running ? POLL_RUNNING_MS : POLL_MS),
  });
  const onSuccess = (now: AuditState) => client.setQueryData(["audit"], now);
  const begin = useMutation({ mutationFn: beginAudit, onSuccess });
  const cancel = useMutation({ mutationFn: cancelAudit, onSuccess });
  if (state.isError && !state.data)
    return <Failed error={state.error} onRetry={() => void state.refetch()} />;
  if (!state.data) return <Skeleton height="h-96" />;
  const found = state.data;
  const stale = state.isError ? state.dataUpdatedAt : null;
  const refused = begin.error ?? cancel.error;
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Audit</h1>
      <Panel
        title="Do the numbers agree?"
        hint="Every place that keeps counts, each counted by itself and held against the others"
        staleSinceMs={stale}
        tz={tz}
        actions={
          found.running ? (
            <button
              type="button"
              className={button}
              disabled={cancel.isPending}
              onClick={() => cancel.mutate()}
            >
              <Square size={14} aria-hidden /> Stop
            </button>
          ) : (
            <button
              type="button"
              className={button}
              disabled={begin.isPending}
              onClick={() => begin.mutate()}
            >
              <Play size={14} aria-hidden /> Run now
            </button>
          )
        }
      >
        <div className="flex items-start gap-3">
          <Sign verdict={found.result === "none" ? null : found.result} size={28} />
          <div className="min-w-0">
            <p className="text-xl font-semibold" role="status" data-testid="verdict">
              {headline(found)}
            </p>
            <p className="text-xs text-muted">
              {found.began && found.from && found.to
                ? `Events of ${when(found.from, tz)} to ${when(found.to, tz)}. Begun ${when(found.began, tz)}, took ${number(Math.round((found.took_ms ?? 0) / 100) / 10)} s on ${count(found.nodes.filter((node) => node.missing === null).length, "node")}.`
                : "It takes seconds, and nothing waits for it."}
              {found.next ? ` The next one begins ${when(found.next, tz)}.` : ""}
            </p>
            {refused ? <p className="text-xs text-bad">{refused.message}</p> : null}
          </div>
        </div>
        {found.running ? <Progress running={found.running} /> : null}
        {found.nodes
          .filter((node) => node.missing !== null)
          .map((node) => (
            <p key={node.node} className="mt-2 text-xs text-warn">
              {node.node}: {node.missing}
            </p>
          ))}
      </Panel>
      {found.layers.length ? (
        <Panel
          title="Layer by layer"
          hint="In the order in which an event comes by them"
          staleSinceMs={stale}
          tz={tz}
        >
          <ol aria-label="Layers" className="flex flex-col divide-y divide-line">
            {found.layers.map((layer) => (
              <Layer key={layer.layer} layer={layer} verdict={verdictOf(layer, found)} tz={tz} />
            ))}
          </ol>
        </Panel>
      ) : null}
      {found.differences.length ? <Differences found={found} stale={stale} tz={tz} /> : null}
    </div>
  );
}

function Progress({ running }: { running: NonNullable<AuditState["running"]> }) {
  const label = running.copies
    ? `${number(running.done)} of ${count(running.copies, "copy", "copies")} of shards`
    : "Beginning";
  return (
    <div className="mt-3">
      <div className="h-1.5 overflow-hidden rounded-full bg-raised">
        <div
          className="h-full bg-accent"
          style={{ width: `${(100 * running.done) / (running.copies || 1)}%` }}
        />
      </div>
      <p className="tabular text-xs text-muted">{label}</p>
    </div>
  );
}

const SIGNS: Record<Verdict, { icon: typeof CircleCheck; tone: string; word: string }> = {
  agrees: { icon: CircleCheck, tone: "text-good", word: "agrees" },
  differs: { icon: CircleX, tone: "text-bad", word: "differs" },
  unknown: { icon: CircleHelp, tone: "text-warn", word: "not all compared" },
  empty: { icon: CircleDashed, tone: "text-muted", word: "nothing there yet" },
};

function Sign({ verdict, size }: { verdict: Verdict | null; size: number }) {
  const { icon: Icon, tone } = verdict
    ? SIGNS[verdict]
    : { icon: CircleDashed, tone: "text-muted" };
  return <Icon size={size} aria-hidden className={`shrink-0 ${tone}`} />;
}

function Layer({ layer, verdict, tz }: { layer: AuditedLayer; verdict: Verdict; tz: string }) {
  const { name, how } = LAYERS[layer.layer];
  const { sums, of } = sumsOf(layer);
  return (
    <li className="grid grid-cols-[auto_1fr] gap-x-3 py-3 first:pt-0 last:pb-0 md:grid-cols-[auto_1fr_18rem]">
      <Sign verdict={verdict} size={18} />
      <div className="min-w-0">
        <h3 className="font-medium">
          {name}{" "}
          <span className={`text-xs font-normal ${SIGNS[verdict].tone}`}>
            {SIGNS[verdict].word}
          </span>
        </h3>
        <p className="max-w-2xl text-xs text-muted">{how}</p>
        {layer.why_unknown ? (
          <p className="text-xs break-words text-warn">
            Not compared for {count(layer.unknown, "copy", "copies")}: {layer.why_unknown}
          </p>
        ) : null}
        {layer.from ? (
          <p className="text-xs text-muted">
            Compared from {when(layer.from, tz)} on: what is older is in files that{" "}
            {layer.layer === "cold"
              ? "were not read back, only seen to be there"
              : "are not on the node"}
            .
          </p>
        ) : null}
      </div>
      <p className="tabular col-start-2 text-xs text-muted md:col-start-3 md:text-right">
        {sums ? <span className="block text-sm text-ink">{sums}</span> : null}
        {of ? <span className="block">{of}</span> : null}
        {readOf(layer)}
      </p>
    </li>
  );
}

function Differences({
  found,
  stale,
  tz,
}: {
  found: AuditState;
  stale: number | null;
  tz: string;
}) {
  const heads: ReactNode[] = ["Layer", "Metric", "Window", "Expected", "Found", "Where", "What"];
  const untold = found.differences_total - found.differences.length;
  const advice = [
    ...new Map(found.differences.map((difference) => [difference.advice, difference.layer])),
  ];
  return (
    <Panel
      title="Differences"
      hint={`${count(found.differences_total, "difference")}${untold ? `, the first ${number(found.differences.length)} of them` : ""}`}
      staleSinceMs={stale}
      tz={tz}
    >
      <ul aria-label="What to do" className="mb-3 flex flex-col gap-1">
        {advice.map(([text, layer]) => (
          <li key={text}>
            <span className="font-medium">{LAYERS[layer].name}.</span> {text}
          </li>
        ))}
      </ul>
      <section aria-label="Table of differences" className="max-h-96 overflow-auto" tabIndex={0}>
        <table className="tabular w-full text-left text-xs" aria-label="Differences">
          <thead className="text-muted">
            <tr>
              {heads.map((head) => (
                <th
                  key={String(head)}
                  scope="col"
                  className="py-1.5 pr-4 font-medium whitespace-nowrap"
                >
                  {head}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {found.differences.map((one) => (
              <tr
                key={`${one.layer} ${one.node} ${one.shard} ${one.metric} ${one.is_defined} ${one.window} ${one.what}`}
                className="border-t border-line align-top"
              >
                <td className="py-1.5 pr-4 whitespace-nowrap">{LAYERS[one.layer].name}</td>
                <td className="py-1.5 pr-4 break-words">{one.metric ?? UNKNOWN}</td>
                <td className="py-1.5 pr-4 whitespace-nowrap">
                  {one.window
                    ? `${when(one.window, tz)}${one.grain ? `, ${one.grain}` : ""}`
                    : UNKNOWN}
                </td>
                <td className="py-1.5 pr-4">{number(one.expected)}</td>
                <td className="py-1.5 pr-4">{number(one.found)}</td>
                <td className="py-1.5 pr-4 whitespace-nowrap">
                  {one.node}, shard {one.shard}
                </td>
                <td className="min-w-48 py-1.5 break-words">{one.what}</td>
              </tr>
            ))}
          </tbody>
        </table>
      </section>
    </Panel>
  );
}
