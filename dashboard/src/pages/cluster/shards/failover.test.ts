import { describe, expect, it } from "vitest";
import type { Takeover } from "../../../api/cluster/cluster";
import { asTold, failoverText, fateOf, heirsText } from "./failover";

const failover = (at: string) => ({ at, from: "n1", to: "n2", gap_ms: 120 });

describe("a failover", () => {
  it("has its time, both nodes and how long nobody led", () => {
    const nowMs = Date.parse("2026-01-01T11:00:00Z");
    expect(failoverText(failover("2026-01-01T10:00:00Z"), "UTC", nowMs)).toBe(
      "10:00:00, n1 → n2, 120 ms",
    );
    expect(failoverText(failover("2025-12-30T10:00:00Z"), "UTC", nowMs)).toBe(
      "Tue 30 Dec, 10:00, n1 → n2, 120 ms",
    );
  });
});

describe("a takeover", () => {
  it("names who leads how many shards now", () => {
    const to = [
      { node: "n1", shards: [1, 4, 7] },
      { node: "n2", shards: [9] },
    ];
    const takeover = { at: "2026-01-01T10:00:00Z", from: "n3", lost: true, to, gap_ms: 120 };
    expect(heirsText(takeover)).toBe("n1 took over 3 shards, n2 took over 1 shard");
    expect(heirsText(takeover, 2)).toBe(
      "n1 took over 3 shards, n2 took over 1 shard, 2 shards without a leader yet",
    );
  });

  const of = (at: string, taken: number[], gap_ms = 500): Takeover => {
    return {
      at: `2026-01-01T10:00:${at}Z`,
      from: "n2",
      lost: true,
      to: [{ node: "n1", shards: taken }],
      gap_ms,
    };
  };

  it("calls a node lost only while it is", () => {
    const nowMs = Date.parse("2026-01-01T10:01:00Z");
    const fate = (alive: boolean, since_ms: number | null, lost = true) =>
      fateOf({ ...of("30", [1]), lost }, [{ name: "n2", alive, since_ms } as never], nowMs);
    expect(fate(false, 30_000)).toBe("lost");
    expect(fate(true, 10_000), "it came again after that").toBe("back");
    expect(fate(true, 600_000), "it was there all the while").toBe("slow");
    expect(fate(true, null)).toBe("slow");
    expect(fate(true, 600_000, false)).toBe("moved");
    expect(fateOf(of("30", [1]), [], nowMs), "it was removed").toBe("lost");
  });

  it("stays as it was told when it was over", () => {
    const over = [of("30", [1, 2], 500)];
    expect(asTold(over, [of("31", [1, 2], 900)])).toEqual(over);
    expect(asTold(over, [of("31", [2], 900)]), "a shard has gone on to another node").toEqual(over);
    expect(asTold(over, [of("31", [1, 2, 3], 900)])[0]?.gap_ms, "more was taken over").toBe(900);
    expect(asTold(over, [of("50", [1, 2], 900)])[0]?.gap_ms, "another time").toBe(900);
  });
});
