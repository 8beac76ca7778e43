import { expect, it } from "vitest";
import type { Shard } from "../../../api/cluster/cluster";
import { backlog, filesToRewrite, size, tierSums } from "./tierSums";

it("adds up what shards have in each tier, and leaves out those that nobody has heard of", () => {
  const tier = (bytes: number, from: string | null) => ({
    bytes,
    windows: bytes / 10,
    from,
    raw: { bytes: 2 * bytes, events: bytes / 5, from },
  });
  const shard = (tiers: Shard["tiers"]) => ({ tiers }) as Shard;
  const shards = [
    shard({
      hot: tier(100, "2026-01-03T00:00:00Z"),
      warm: tier(20, "2025-01-03T00:00:00Z"),
      cold: tier(0, null),
      files_to_rewrite: 3,
    }),
    shard({ hot: tier(50, "2026-01-02T00:00:00Z"), warm: tier(0, null), cold: tier(0, null) }),
    shard(null),
  ];
  expect(tierSums(shards)).toEqual([
    { name: "hot", of: "windows", bytes: 150, rows: 15, from: "2026-01-02T00:00:00Z" },
    { name: "hot", of: "events", bytes: 300, rows: 30, from: "2026-01-02T00:00:00Z" },
    { name: "warm", of: "windows", bytes: 20, rows: 2, from: "2025-01-03T00:00:00Z" },
    { name: "warm", of: "events", bytes: 40, rows: 4, from: "2025-01-03T00:00:00Z" },
    { name: "cold", of: "windows", bytes: 0, rows: 0, from: null },
    { name: "cold", of: "events", bytes: 0, rows: 0, from: null },
  ]);
  const store = { place: "s3://bucket", last_stored: null, failure: null, cached_bytes: 0 };
  expect([store, null].map((history_store) => backlog({ shards, history_store }))).toEqual([60, 0]);
  expect(filesToRewrite(shards)).toBe(3);
});

it("shows sizes by powers of 1024", () => {
  expect([0, 1023, 1536, 20 * 2 ** 20, 3 * 2 ** 40].map(size)).toEqual([
    "0 B",
    "1023 B",
    "1.5 KiB",
    "20 MiB",
    "3.0 TiB",
  ]);
});
