import { describe, expect, it } from "vitest";
import { partsOf } from "./Ring";

describe("a ring", () => {
  it("has six parts at most, which make the whole", () => {
    const rows = [50, 20, 10, 8, 5, 4].map((count, i) => ({
      group: { a: `${i}` },
      values: { count },
    }));
    const parts = partsOf(rows, ["a"], "count", 100);
    expect(parts.map(({ value }) => value)).toEqual([50, 20, 10, 8, 5, 7]);
    expect(partsOf(rows, ["a"], "count", 97)).toHaveLength(6);
  });

  it("names its parts by all dimensions", () => {
    const rows = [{ group: { plan: "pro", source: null }, values: { count: 1 } }];
    expect(partsOf(rows, ["source", "plan"], "count", 1)[0]?.name).toBe("(none) · pro");
  });
});
