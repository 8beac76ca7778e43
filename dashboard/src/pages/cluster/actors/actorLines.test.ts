import { expect, it } from "vitest";
import type { Actor } from "../../../api/cluster/actors";
import { linesOf } from "./actorLines";

const actor = (name: string, parent: string, more: Partial<Actor> = {}): Actor => ({
  node: "n1",
  parent,
  name,
  state: "running",
  restarts: 0,
  failure: null,
  waiting: null,
  ...more,
});

it("what failed comes first, and shards that always ran are one line", () => {
  const lines = linesOf([
    actor("log-writer", "node", { restarts: 1, failure: "it panicked" }),
    actor("snapshots", "node"),
    actor("shard-0", "shards", { waiting: { count: 5, unit: "bytes" } }),
    actor("shard-1", "shards", { waiting: { count: 7, unit: "bytes" } }),
    actor("shard-2", "shards", {
      state: "failed",
      restarts: 1,
      failure: "applying entry 17 panicked",
    }),
  ]);
  expect(lines.map((line) => line.name)).toEqual([
    "shard-2",
    "log-writer",
    "snapshots",
    "2 shards",
  ]);
  expect(lines.at(-1)?.waiting).toBe("12 bytes");
});
