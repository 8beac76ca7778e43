// Describes failovers in words: which nodes took over shards, and what happened to the old leader.
import type { Cluster, Shard, Takeover } from "../../../api/cluster/cluster";
import { clock, count, moment, number } from "../../../lib/format";

type Failover = NonNullable<Shard["last_failover"]>;

/** Formats a time, without the date if that is obvious. */
export const when = (at: string, tz: string, nowMs = Date.now()): string =>
  nowMs - Date.parse(at) < 12 * 3_600_000
    ? clock(Date.parse(at), tz)
    : moment(Date.parse(at), tz, nowMs);

export const failoverText = (
  { at, from, to, gap_ms }: Failover,
  tz: string,
  nowMs = Date.now(),
): string => `${when(at, tz, nowMs)}, ${from} → ${to}, ${number(gap_ms)} ms`;

const shards = (n: number) => count(n, "shard");

/** `n1 took over 3 shards, n2 took over 1 shard`, and how many shards still have no leader. */
export const heirsText = ({ to }: Takeover, leaderless = 0): string =>
  [
    ...to.map(({ node, shards: taken }) => `${node} took over ${shards(taken.length)}`),
    ...(leaderless ? [`${shards(leaderless)} without a leader yet`] : []),
  ].join(", ");

/**
 * The state of the node that was taken over from: `lost` is gone; `back` was away and is reachable
 * again; `slow` stayed connected but did not answer in time, as on a busy machine; `moved` gave its
 * shards away.
 */
export type Fate = "lost" | "back" | "slow" | "moved";

export function fateOf(
  { from, lost, at, gap_ms }: Takeover,
  nodes: Cluster["nodes"],
  nowMs = Date.now(),
): Fate {
  if (!lost) return "moved";
  const node = nodes.find(({ name }) => name === from);
  if (!node?.alive) return "lost";
  const connectedMs = node.since_ms === null ? Number.NEGATIVE_INFINITY : nowMs - node.since_ms;
  return connectedMs <= Date.parse(at) - gap_ms ? "slow" : "back";
}

const FATES: Record<Fate, string> = {
  lost: "was lost",
  back: "was not reached, and is back",
  slow: "did not answer in time",
  moved: "gave shards away",
};
export const fateText = (from: string, fate: Fate): string => `${from} ${FATES[fate]}`;

/**
 * Times this close belong to the same takeover, in milliseconds; the node groups shards the same
 * way.
 */
const TOGETHER_MS = 5_000;
const sizeOf = ({ to }: Takeover) => to.reduce((sum, heir) => sum + heir.shards.length, 0);
const isSame = (a: Takeover, b: Takeover) =>
  a.from === b.from &&
  a.lost === b.lost &&
  Math.abs(Date.parse(a.at) - Date.parse(b.at)) <= TOGETHER_MS;

/**
 * Keeps takeovers as they were reported when they were `over`: nodes that come and go later
 * remember them slightly differently.
 */
export const asTold = (over: readonly Takeover[], told: readonly Takeover[]): Takeover[] =>
  told.map(
    (takeover) =>
      over.find((known) => isSame(known, takeover) && sizeOf(known) >= sizeOf(takeover)) ??
      takeover,
  );

/** Whether the takeover is known to have been finished. */
export const isOver = (over: readonly Takeover[], takeover: Takeover): boolean =>
  over.includes(takeover);
