import { describe, expect, it } from "vitest";
import type { Rule, Tried } from "../../../api/alerts";
import { byHourOf, fixedOf, fromFirst, isUntried, limitOf, silenceOf } from "./trialResult";

const rule = (when: string, query: Partial<Rule["query"]> = {}): Rule => ({
  query: { metric: "a", agg: "count", over: "5m", ...query },
  when,
  for: "5m",
  severity: "warning",
});
const tried = (
  values: (number | null)[],
  expected: (number | null)[] = values.map(() => null),
): Tried => ({
  from: "2026-03-11T00:00:00Z",
  to: "2026-03-12T00:00:00Z",
  incidents: [],
  messages: 0,
  step_s: 60,
  lines: [{ group: {}, values, expected }],
  warnings: [],
  young: null,
});

describe("a trial without incidents", () => {
  it("says why a line beyond the limit is none", () => {
    const share = silenceOf(tried([0.4, 0.1]), rule("< 30%", { per: "b" }));
    expect(share).toMatchObject({ isTooShort: true, why: expect.stringContaining("chance") });
    expect(silenceOf(tried([0.4, 0.1]), rule("< 30%", { per: "b", over: "1h" }))?.isTooShort).toBe(
      false,
    );
    expect(silenceOf(tried([4, 12]), rule("> 10"))?.why).toContain("never for 5m");
    expect(silenceOf(tried([4, 12]), { ...rule("> 10"), for: undefined })?.why).toContain(
      "too few events",
    );
    expect(silenceOf(tried([4, 12]), rule("> 10", { formula: "a / b" }))?.why).toContain("chance");
    expect(silenceOf(tried([4, 9]), rule("> 10"))).toBeNull();
  });

  it("of an expression was tried, though it gave nothing", () => {
    const nothing = { ...tried([]), lines: [] };
    expect(isUntried(nothing, rule("> 10"))).toBe(true);
    expect(isUntried(nothing, rule("", { promql: "sum(a) > 10" }))).toBe(false);
  });

  it("offers a limit that works today where a change cannot be judged yet", () => {
    const young = { ...tried([90, 2]), young: { needs: "a day", judged_from: null } };
    expect(silenceOf(young, rule("dropped > 20% hour"))).toBeNull();
    const quarters = { ...tried([null, 0, 100, 300, 600, 900, 1000, 800, 1200]), step_s: 900 };
    expect(fixedOf(quarters, "dropped > 20% day")).toEqual({ way: "<", amount: "640", over: "1h" });
    expect(fixedOf(quarters, "rose > 50% hour")).toEqual({ way: ">", amount: "1800", over: "1h" });
    expect(fixedOf({ ...tried([0, 5]), step_s: 900 }, "dropped > 20% hour")).toBeNull();
    expect(byHourOf(rule("dropped > 20% day"))).toMatchObject({
      when: "< 0",
      query: { over: "1h" },
    });
  });

  it("begins with the first number", () => {
    const cut = fromFirst(tried([null, null, 3, null]));
    expect([cut.from, cut.lines[0]?.values]).toEqual(["2026-03-11T00:02:00.000Z", [3, null]]);
    expect(fromFirst(tried([null]))).toEqual(tried([null]));
  });

  it("reads the limit as it is written", () => {
    expect([limitOf("> 1_000")?.value, limitOf(">= 2%")?.value, limitOf("absent")]).toEqual([
      1_000,
      0.02,
      null,
    ]);
    expect(limitOf("<= 5")?.isBeyond(5)).toBe(true);
  });
});
