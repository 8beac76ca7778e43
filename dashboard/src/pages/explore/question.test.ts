import { type Answer, dimensionOf, filterFor, queryString, type Row } from "@tallymesh/react";
import { describe, expect, it } from "vitest";
import { named } from "../../api/events/events";
import { wordBefore } from "./FormulaField";
import {
  aggregatesOf,
  dimensionsOf,
  eventsQuery,
  groupKey,
  groupSeries,
  isEmpty,
  isSum,
  nameInFormula,
  questionSchema,
  restOf,
  runningOptions,
  seriesQuery,
  stepOf,
  totalQuery,
  totalSeries,
} from "./question";

const answer = (data: Row[]): Answer => ({
  data,
  cursor: null,
  receipt: {
    complete: true,
    from: "2026-01-01T00:00:00Z",
    to: "2026-01-01T02:00:00Z",
    shards: { asked: 1, answered: 1 },
    watermark: null,
    freshness_ms: 0,
    error: {},
    sampled: 1,
    other_share: 0,
    sources: [],
    grain: "1h",
    cache_age_ms: null,
    took_ms: 0,
  },
});
const [T0, T1] = ["2026-01-01T00:00:00Z", "2026-01-01T01:00:00Z"];

describe("the question in the address", () => {
  it("survives anything and keeps what can be read", () => {
    const read = questionSchema.parse({
      metric: "a",
      agg: ["count", "nope"],
      step: "3h",
      top: 7,
      group: "x",
    });
    expect(read).toEqual({ metric: "a" });
    expect(stepOf(questionSchema.parse({ range: "1h" }))).toBe("1m");
  });

  it("offers what events say beside what a metric counts by", () => {
    const options = dimensionsOf(undefined, ["country", "page", "source"]);
    expect(options.map(({ value }) => value)).toEqual([
      "event",
      "source",
      "device_type",
      "country_code",
      "properties.country",
      "page",
      "properties.source",
    ]);
    const own = ["properties.plan", "source"];
    expect(dimensionsOf(own, []).map(({ value }) => value)).toEqual(["event", ...own]);
    const both = dimensionsOf(own, ["plan", "page"]).map(({ value }) => value);
    expect(both).toEqual(["event", ...own, "device_type", "country_code", "page"]);
  });

  it("asks for the events behind it, and for those of one person whatever they did", () => {
    const question = questionSchema.parse({
      metric: "buy",
      range: "1h",
      filter: ["plan:a&b"],
      search: "x",
      events: true,
    });
    expect(eventsQuery(question, "UTC")).toBe(
      "range=1h&tz=UTC&metric=buy&filter=plan%3Aa%26b&search=x",
    );
    expect(eventsQuery({ ...question, user: "ada" }, "UTC")).toBe(
      "range=1h&tz=UTC&user=ada&search=x",
    );
  });

  it("asks for the top groups and the rest at once", () => {
    const q = questionSchema.parse({
      metric: "m",
      range: "1h",
      group: ["p,age"],
      compare: "previous",
      top: 10,
    });
    const asked = seriesQuery(q, "UTC");
    expect(asked.limit).toBe(20_000);
    expect(seriesQuery({ ...q, range: "90d", step: "1m" }, "UTC").limit).toBe(100_000);
    expect(asked.compare).toBeUndefined();
    expect(queryString(asked)).toContain("group_by=p%5C%2Cage&top=10");
    expect(totalQuery(q, "UTC").compare).toBe("previous");
  });

  it("asks for a formula in place of a metric, and names its value", () => {
    const q = questionSchema.parse({
      formula: "a / b",
      name: "rate",
      unit: "%",
      group: ["d"],
      running: 7,
      range: "30d",
    });
    const asked = queryString(seriesQuery(q, "UTC"));
    expect(asked).toMatch(
      /^formula=a\+%2F\+b&name=rate&unit=%25&range=30d&step=1h&running=7&group_by=d&top=5/,
    );
    expect([aggregatesOf(q), isSum(q)]).toEqual([["rate"], false]);
    expect(aggregatesOf(questionSchema.parse({ agg: ["unique(properties.account)"] }))).toEqual([
      "unique",
    ]);
  });

  it("knows an event again when newer ones stand above it", () => {
    const event = (received: string) => ({ event: "a", timestamp: received, received });
    const names = (...all: string[]) => named(all.map(event)).map(([name]) => name);
    const [first, second] = names(T0, T0);
    expect(first).not.toBe(second);
    expect(names(T1, T0, T0).slice(1)).toEqual([first, second]);
  });

  it("offers names for the word before the cursor", () => {
    expect(wordBefore("users(sign", 10)).toEqual({ start: 6, word: "sign" });
    expect(wordBefore('a / "Order Co', 13)).toEqual({ start: 4, word: "Order Co" });
    expect(wordBefore("a / ", 4).word).toBe("");
    expect(["sign_up", "Order Completed"].map(nameInFormula)).toEqual([
      "sign_up",
      '"Order Completed"',
    ]);
  });

  it("finds the dimension of a filter again", () => {
    for (const name of ["plain", "a:b", "back\\slash", "x,y|z"]) {
      expect(dimensionOf(filterFor(name, "v:1"))).toBe(name);
      expect(dimensionOf(`!${filterFor(name, null)}`)).toBe(name);
    }
    expect([null, "", '""', "a"].map((value) => filterFor("d", value))).toEqual([
      "d:",
      'd:""',
      'd:\\"\\"',
      "d:a",
    ]);
  });
});

describe("what is drawn", () => {
  const total = answer([
    {
      time: T0,
      values: { count: 10 },
      compare: { time: "2025-12-31T00:00:00Z", values: { count: 4 } },
    },
    { time: T1, values: { count: null } },
  ]);
  const top: Row[] = [{ group: { d: "x" }, values: { count: 6 } }];

  it("has the largest group first and the rest last, and knows nothing where nothing is known", () => {
    const parts = answer([
      { time: T0, group: { d: "Other" }, values: { count: 1 } },
      { time: T0, group: { d: "Other (rest)" }, rest: true, values: { count: 3 } },
      { time: T0, group: { d: "x" }, values: { count: 6 } },
    ]);
    const { series } = groupSeries(questionSchema.parse({ group: ["d"] }), parts, total);
    expect(series.map((s) => [s.label, s.values, s.isFaint ?? false])).toEqual([
      ["x", [6, null], false],
      ["Other", [1, null], false],
      ["Other (rest)", [3, null], true],
    ]);
    expect(series[0]?.key).toBe(groupKey(top[0]?.group));
  });

  it("takes no figure of 0 for nothing, unless it counts", () => {
    const of = (values: Row["values"], q = {}) => isEmpty(questionSchema.parse(q), [{ values }]);
    expect([
      of({ count: 0, users: 0 }),
      of({ last: null, count: 0 }),
      of({ value: null, a: 0 }, { formula: "a / b" }),
    ]).toEqual([true, true, true]);
    expect([
      of({ last: 0 }),
      of({ sum: 0 }),
      of({ value: 0, a: 0, b: 9 }, { formula: "a / b" }),
    ]).toEqual([false, false, false]);
  });

  it("asks for every step of a long range", () => {
    expect(totalQuery({ range: "24h", step: "1m" }, "UTC").limit).toBe(20_000);
    expect(totalQuery({ range: "30d", step: "1m" }, "UTC").limit).toBe(100_000);
  });

  it("says what the groups that are shown leave of the whole, where groups add up", () => {
    const whole = answer([{ values: { count: 10, users: 5 } }]);
    expect(restOf(top, answer(top), whole, "count")).toBe(4);
    expect(restOf(top, answer(top), whole, "users")).toBeNull();
    expect(restOf(top, answer(top), undefined, "count")).toBeNull();
  });

  it("says nothing of the rest while shards are missing from either answer", () => {
    const lacking = (given: Answer): Answer => ({
      ...given,
      receipt: { ...given.receipt, shards: { asked: 2, answered: 1 } },
    });
    const whole = answer([{ values: { count: 10 } }]);
    expect(restOf(top, lacking(answer(top)), whole, "count")).toBeNull();
    expect(restOf(top, answer(top), lacking(whole), "count")).toBeNull();
  });

  it("has no value for a step without any where groups do not add up", () => {
    const users = answer([T0, T1].map((time) => ({ time, values: { users: 10 } })));
    const parts = answer([{ time: T0, group: { d: "x" }, values: { users: 6 } }]);
    const { series } = groupSeries(
      questionSchema.parse({ group: ["d"], agg: ["users"] }),
      parts,
      users,
    );
    expect(series.map((s) => s.values)).toEqual([[6, null]]);
  });

  it("puts the compared period beside, pale", () => {
    const { series } = totalSeries(questionSchema.parse({ compare: "previous" }), total);
    expect(series.map((s) => [s.values, s.isFaint ?? false])).toEqual([
      [[10, null], false],
      [[4, null], true],
    ]);
  });
});

it("keeps a person's id, however long", () => {
  const user = "u".repeat(256);
  expect(questionSchema.parse({ user }).user).toBe(user);
});

it.each([14, "14"])("a moving average of %j steps is asked for and offered", (running) => {
  expect(totalQuery(questionSchema.parse({ running }), "UTC").running).toBe("14");
  expect(runningOptions(running).map(({ value }) => value)).toEqual([
    undefined,
    "total",
    3,
    7,
    14,
    30,
  ]);
});
