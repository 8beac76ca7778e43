import { describe, expect, it } from "vitest";
import type { AuditedLayer } from "../../api/cluster/audit";
import { headline, readOf, sumsOf, verdictOf } from "./auditText";

const layer = (of: Partial<AuditedLayer>): AuditedLayer => ({
  layer: "memory",
  compared: 4,
  unknown: 0,
  why_unknown: null,
  items: 1,
  bytes: 0,
  events: 1_200,
  expected: 1_200,
  from: null,
  ...of,
});

describe("an audit in words", () => {
  it("never calls what was not compared, or is not there, an agreement", () => {
    expect(verdictOf(layer({}), { differences: [] })).toBe("agrees");
    expect(verdictOf(layer({ unknown: 1 }), { differences: [] })).toBe("unknown");
    expect(verdictOf(layer({ items: 0, events: 0 }), { differences: [] })).toBe("empty");
    expect(headline({ result: "unknown", differs_in: null })).toMatch(/not everything/);
    expect(headline({ result: "differs", differs_in: "snapshot" })).toBe(
      "Numbers differ, first in: Files",
    );
  });

  it("shows both sides of a comparison, and no nought for what is unknown", () => {
    expect(sumsOf(layer({})).sums).toBe("1,200 = 1,200 events");
    expect(sumsOf(layer({ events: 1_199 })).sums).toBe("1,199 ≠ 1,200 events");
    expect(sumsOf(layer({ events: null })).sums).toBe("");
    expect(readOf(layer({ layer: "snapshot", items: 96, bytes: 120_400_000 }))).toBe(
      "96 files, 120 MB of 4 copies of shards",
    );
  });
});
