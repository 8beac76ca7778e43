import type { Cluster } from "../../../api/cluster/cluster";

export type TierName = "hot" | "warm" | "cold";

export interface TierSum {
  name: TierName;
  of: "windows" | "events";
  bytes: number;
  rows: number;
  /** The time of the oldest data. */
  from: string | null;
}

/** Windows and raw events of all shards by tier; shards that nobody has heard of are left out. */
export function tierSums(shards: Cluster["shards"]): TierSum[] {
  return (["hot", "warm", "cold"] as const).flatMap((name) => {
    const tiers = shards.flatMap((shard) => (shard.tiers ? [shard.tiers[name]] : []));
    const total = (
      of: TierSum["of"],
      parts: { bytes: number; rows: number; from: string | null }[],
    ): TierSum => ({
      name,
      of,
      bytes: parts.reduce((all, part) => all + part.bytes, 0),
      rows: parts.reduce((all, part) => all + part.rows, 0),
      from: parts.flatMap((part) => (part.from ? [part.from] : [])).sort()[0] ?? null,
    });
    return [
      total(
        "windows",
        tiers.map((tier) => ({ ...tier, rows: tier.windows })),
      ),
      total(
        "events",
        tiers.map((tier) => ({ ...tier.raw, rows: tier.raw.events })),
      ),
    ];
  });
}

/** Returns the bytes waiting to go to the store; 0 if there is no store. */
export function backlog(state: Pick<Cluster, "shards" | "history_store">): number {
  if (!state.history_store) return 0;
  return tierSums(state.shards).reduce(
    (all, tier) => all + (tier.name === "warm" ? tier.bytes : 0),
    0,
  );
}

/** Returns the number of files that still hold deleted or replaced rows. */
export function filesToRewrite(shards: Cluster["shards"]): number {
  return shards.reduce((all, shard) => all + (shard.tiers?.files_to_rewrite ?? 0), 0);
}

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function size(bytes: number): string {
  const power = bytes < 1 ? 0 : Math.min(UNITS.length - 1, Math.floor(Math.log2(bytes) / 10));
  const value = bytes / 2 ** (10 * power);
  return `${value.toFixed(power > 0 && value < 10 ? 1 : 0)} ${UNITS[power]}`;
}
