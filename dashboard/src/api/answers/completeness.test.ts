import type { Answer } from "@tallymesh/react";
import { describe, expect, it } from "vitest";
import { together } from "./completeness";

const part = (count: number, answered = 16, metric = "a", isPlaceholderData = false) => ({
  asked: { metric },
  data: {
    data: [{ values: { count } }],
    receipt: { shards: { asked: 16, answered } },
  } as unknown as Answer,
  isPlaceholderData,
});
const counts = (shown: ReturnType<typeof together>) =>
  shown.answers.map((a) => a?.data[0]?.values.count);

describe("figures of two answers", () => {
  it("are those of the last time that every shard answered both", () => {
    const whole = together([part(5), part(10)], null);
    expect([whole.state, counts(whole)]).toEqual(["whole", [5, 10]]);
    for (const parts of [
      [part(5), part(3, 6)],
      [part(2, 6), part(10)],
      [part(2, 6), part(3, 6)],
    ]) {
      const held = together(parts, whole);
      expect([held.state, counts(held)]).toEqual(["held", [5, 10]]);
    }
    expect(together([part(6), part(12)], whole).state).toBe("whole");
  });

  it("are not divided when there never was such a time, or when it was for another question", () => {
    expect(together([part(5), part(3, 6)], null).state).toBe("partial");
    const other = together([part(5, 16, "b"), part(10)], null);
    expect(together([part(5), part(3, 6)], other).state).toBe("partial");
  });

  it("stay those of the old question until all of the new one are there", () => {
    const old = together([part(5, 16, "old"), part(10, 16, "old")], null);
    const changing = together([part(50, 16, "new"), part(10, 16, "new", true)], old);
    expect(counts(changing)).toEqual([5, 10]);
  });
});
