import { useQuery } from "@tanstack/react-query";
import { TriangleAlert } from "lucide-react";
import { useEffect, useState } from "react";
import { cluster } from "../../api/cluster/cluster";
import { type Gauges, gauges, rate } from "../../api/cluster/gauges";
import { count, number, percent, short, UNKNOWN } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { Failed, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { Actors } from "./actors/Actors";
import { RunningQueries } from "./RunningQueries";
import { HotEvents } from "./shards/HotEvents";
import { Nodes, ShardMap } from "./shards/ShardMap";
import { ShardTable } from "./shards/ShardTable";
import { Takeovers } from "./shards/Takeovers";
import { ClickHouse } from "./storage/ClickHouse";
import { Tiers } from "./storage/Tiers";

const POLL_MS = 1_000;
/** Rates are those of the last ten seconds, also when nobody has looked at the page for an hour. */
const READINGS_MS = 10_000;

export function Cluster() {
  const { tz } = useView();
  const state = useQuery({
    queryKey: ["cluster"],
    queryFn: ({ signal }) => cluster(signal),
    refetchInterval: POLL_MS,
  });
  const reading = useQuery({
    queryKey: ["gauges"],
    queryFn: ({ signal }) => gauges(signal),
    refetchInterval: POLL_MS,
  });
  const [readings, setReadings] = useState<Gauges[]>([]);
  useEffect(() => {
    const data = reading.data;
    if (data)
      setReadings((old) => [
        ...old.filter(({ atMs }) => atMs !== data.atMs && data.atMs - atMs < READINGS_MS),
        data,
      ]);
  }, [reading.data]);
  if (state.isError && !state.data)
    return <Failed error={state.error} onRetry={() => void state.refetch()} />;
  if (!state.data) return <Skeleton height="h-96" />;
  const stale = state.isError ? state.dataUpdatedAt : null;
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Cluster</h1>
      {state.data.warnings?.length ? (
        <Panel title="Needs attention" hint="As this node sees it" staleSinceMs={stale} tz={tz}>
          <Warnings warnings={state.data.warnings} />
        </Panel>
      ) : null}
      <Figures
        before={readings[0] ?? null}
        now={readings.at(-1) ?? null}
        isFleet={state.data.nodes.length > 1}
      />
      {state.data.nodes.length > 1 ? (
        <Panel
          title="Takeovers"
          hint="How long shards had no leader: from the last sign of life of the old one until others led them all"
          staleSinceMs={stale}
          tz={tz}
        >
          <Takeovers state={state.data} tz={tz} />
        </Panel>
      ) : null}
      <div className="grid grid-cols-1 gap-4 lg:grid-cols-[1fr_2fr]">
        <Panel
          title="Nodes"
          hint={`${state.data.name}, ${count(state.data.replication, "copy", "copies")} of each shard`}
          staleSinceMs={stale}
          tz={tz}
        >
          <Nodes state={state.data} />
        </Panel>
        <Panel title="Shards" hint="Each with the node that leads it" staleSinceMs={stale} tz={tz}>
          <ShardMap state={state.data} />
          <HotEvents state={state.data} tz={tz} />
        </Panel>
      </div>
      <Panel
        title="History"
        hint="Where stored windows are, each in one place"
        staleSinceMs={stale}
        tz={tz}
      >
        <Tiers state={state.data} tz={tz} />
      </Panel>
      {state.data.clickhouse ? (
        <Panel
          title="ClickHouse"
          hint={`Rollups of the shards that this node leads, in the database ${state.data.clickhouse.database}`}
          staleSinceMs={stale}
          tz={tz}
        >
          <ClickHouse state={state.data.clickhouse} tz={tz} />
        </Panel>
      ) : null}
      <RunningQueries tz={tz} />
      <Actors tz={tz} />
      <Panel title="Shard details" staleSinceMs={stale} tz={tz}>
        <ShardTable state={state.data} tz={tz} />
      </Panel>
    </div>
  );
}

function Warnings({ warnings }: { warnings: string[] }) {
  return (
    <ul className="flex flex-col gap-2 text-sm">
      {[...new Set(warnings)].map((warning) => (
        <li key={warning} className="flex gap-2">
          <TriangleAlert aria-hidden className="mt-0.5 size-4 shrink-0 text-warn" />
          <p className="min-w-0 break-words first-letter:uppercase">{warning}</p>
        </li>
      ))}
    </ul>
  );
}

function Figure({ name, value, hint }: { name: string; value: string; hint?: string | undefined }) {
  return (
    <div className="rounded-xl border border-line bg-surface p-4">
      <dt className="text-xs text-muted">{name}</dt>
      <dd className="tabular mt-1 text-2xl font-semibold">{value}</dd>
      {hint ? <dd className="text-xs text-muted">{hint}</dd> : null}
    </div>
  );
}

const bytes = (n: number | null | undefined) =>
  n === null || n === undefined
    ? UNKNOWN
    : n < 1 << 20
      ? `${Math.round(n / 1_024)} KiB`
      : n < 1 << 30
        ? `${(n / (1 << 20)).toFixed(1)} MiB`
        : `${(n / (1 << 30)).toFixed(1)} GiB`;

function quantileMs(now: Gauges | null, q: string): string {
  const seconds = now?.values.get(`tallymesh_query_seconds{quantile="${q}"}`);
  return seconds === undefined ? UNKNOWN : `${number(Math.round(seconds * 10_000) / 10)} ms`;
}

function Figures({
  before,
  now,
  isFleet,
}: {
  before: Gauges | null;
  now: Gauges | null;
  isFleet: boolean;
}) {
  const value = (name: string) => now?.values.get(name);
  const hits = value("tallymesh_query_cache_hits_total");
  const misses = value("tallymesh_query_cache_misses_total");
  const asked = (hits ?? 0) + (misses ?? 0);
  const free = value("tallymesh_disk_free_bytes");
  const total = value("tallymesh_disk_total_bytes");
  const ingest = rate(before, now, "tallymesh_events_total");
  const duplicates = rate(before, now, "tallymesh_duplicates_total");
  return (
    <dl className="grid grid-cols-2 gap-4 md:grid-cols-3 xl:grid-cols-6">
      <Figure
        name="Events per second"
        value={ingest === null ? UNKNOWN : short(Math.round(ingest))}
        hint={[
          ...(isFleet ? ["came to this node"] : []),
          ...(duplicates ? [`${short(Math.round(duplicates))}/s duplicates`] : []),
        ].join(", ")}
      />
      <Figure
        name="Query time, median"
        value={quantileMs(now, "0.5")}
        hint={`p99 ${quantileMs(now, "0.99")}`}
      />
      <Figure
        name="Cache hits"
        value={asked ? percent((hits ?? 0) / asked) : UNKNOWN}
        hint={asked ? `of ${short(asked)} asked` : "nobody asked yet"}
      />
      <Figure
        name="Disk free"
        value={bytes(free)}
        hint={
          free !== undefined && total ? `${percent(free / total, 0)} of ${bytes(total)}` : undefined
        }
      />
      <Figure name="Memory" value={bytes(value("process_resident_memory_bytes"))} hint="resident" />
      <Figure
        name="Log on disk"
        value={bytes(value("tallymesh_log_disk_bytes"))}
        hint={count(value("tallymesh_log_segments") ?? 0, "segment")}
      />
    </dl>
  );
}
