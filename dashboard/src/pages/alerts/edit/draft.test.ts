import { describe, expect, it } from "vitest";
import {
  alertSearchSchema,
  draftFrom,
  draftOf,
  inWords,
  NEW,
  nameFor,
  ruleOf,
  whenOf,
} from "./draft";

describe("a rule as the form has it", () => {
  it("begins with what every template begins with", () => {
    expect(whenOf(NEW)).toBe("dropped > 20% hour");
    expect(nameFor({ ...NEW, metric: "page_view" })).toBe("page_view_dropped");
    const taken = ["page_view_dropped", "page_view_dropped_2"];
    expect(nameFor({ ...NEW, metric: "page_view" }, taken)).toBe("page_view_dropped_3");
  });

  it("is saved as it was read, with what the form does not show", () => {
    for (const when of [
      "dropped > 20% hour",
      "rose > 50% week",
      "> 100",
      ">= 1_000",
      "< 5",
      "<= 0",
      "absent",
    ]) {
      const rule = ruleOf({ ...NEW, metric: "a" });
      const over = /^[<>a]/.test(when) ? "10m" : "5m";
      const read = { ...rule, when, keep: "1h", min_events: 7, query: { ...rule.query, over } };
      expect(ruleOf(draftOf("a", read, 3))).toEqual(read);
    }
  });

  it("keeps a filter whole whose value has a comma", () => {
    const filter = ["title:Hello, world", "path~=^/a{1,2}$", "country_code:DE"];
    const draft = draftFrom({ metric: "a", only: filter });
    expect(draft && ruleOf(draft).query.filter).toEqual(filter);
    expect(draft && ruleOf(draftOf("a", ruleOf(draft), 1)).query.filter).toEqual(filter);
  });

  it("is a formula or an expression as it was written", () => {
    const formula = ruleOf({
      ...NEW,
      kind: "formula",
      metric: "(a + b) / c",
      called: "money back",
      way: ">",
      isPercent: true,
    });
    expect(formula).toMatchObject({
      when: "> 20%",
      query: { metric: "", formula: "(a + b) / c", name: "money back" },
    });
    const promql = ruleOf({
      ...NEW,
      kind: "promql",
      metric: "sum(a) > 5",
      way: "given",
      over: "1h",
      group: "x",
    });
    expect(promql).toMatchObject({
      when: "",
      query: { metric: "", promql: "sum(a) > 5", over: "5m" },
    });
    expect(promql.query.group_by).toBeUndefined();
    expect(
      ruleOf({ ...draftOf("a", promql, 1), rest: { min_events: 7 } }).min_events,
    ).toBeUndefined();
    for (const rule of [formula, promql]) expect(ruleOf(draftOf("a", rule, 1))).toEqual(rule);
    const named = { ...NEW, kind: "formula", metric: "a / b", way: "<" } as const;
    expect(nameFor(named)).toBe("a_b_low");
  });

  it("has a share as a percentage, also where it was written as a fraction", () => {
    const rule = ruleOf({ ...NEW, metric: "a", per: "b", way: ">" });
    expect(ruleOf(draftOf("a", { ...rule, when: "> 0.07" }, 1)).when).toBe("> 7%");
  });

  it("asks what is unusual of five minutes, in somebody's week", () => {
    const rule = ruleOf({ ...NEW, metric: "a", way: "unusual", tz: "Europe/Berlin", per: "b" });
    expect(rule).toMatchObject({ when: "unusual", query: { over: "5m", tz: "Europe/Berlin" } });
    expect(ruleOf(draftOf("a", rule, 1))).toEqual(rule);
    expect(ruleOf({ ...draftOf("a", rule, 1), way: "absent" }).query.tz).toBeUndefined();
    expect(ruleOf({ ...draftOf("a", rule, 1), way: "rose" }).query.tz).toBe("Europe/Berlin");
  });

  it("is a percentage where it is a share of something", () => {
    const draft = draftFrom({ metric: "error_occurred", per: "page_view" });
    expect(draft && ruleOf(draft)).toMatchObject({ when: "> 2%", query: { per: "page_view" } });
    expect(draft && ruleOf({ ...draft, way: "absent" }).query.per).toBeUndefined();
    expect(draftFrom({})).toBeNull();
  });

  it("begins with what a panel shows", () => {
    expect(draftFrom({ formula: "a / b" })).toMatchObject({
      kind: "formula",
      way: "<",
      isPercent: true,
    });
    expect(draftFrom({ metric: "signup_completed", per: "signup_started" })).toMatchObject({
      way: "<",
      amount: "20",
    });
    expect(draftFrom({ promql: "sum(a)" })).toMatchObject({
      kind: "promql",
      way: ">",
      isPercent: false,
    });
    expect(draftFrom({ metric: "a", per: "b", limit: 0.07, low: true })).toMatchObject({
      way: "<",
      amount: "7",
    });
    const search = alertSearchSchema.parse({ metric: "a", counted: "sum(properties.amount)" });
    expect(draftFrom(search)?.agg).toBe("sum(properties.amount)");
  });

  it("is told with all that tells it from others", () => {
    const rule = ruleOf({ ...NEW, metric: "a", per: "b", way: "<", over: "1h" });
    expect(inWords({ ...rule, min_events: 20 })).toBe(
      "a per b < 20%, within 1h, for 5m, from 20 events on",
    );
    expect(inWords({ ...ruleOf({ ...NEW, metric: "a" }), for: "0s" })).toBe("a dropped > 20% hour");
  });

  it("may be about how many people come through a funnel", () => {
    const draft = draftFrom({
      funnel: "begun,done{plan:pro,trial:no}",
      window: "1d",
      only: ["country_code:DE"],
    });
    const rule = draft && ruleOf(draft);
    expect(rule).toMatchObject({
      when: "< 30%",
      for: "0s",
      query: {
        metric: "",
        funnel: "begun,done{plan:pro,trial:no}",
        window: "1d",
        over: "6h",
        filter: ["country_code:DE"],
      },
    });
    if (!rule) return;
    expect(ruleOf(draftOf("a", rule, 1))).toEqual(rule);
    expect(inWords(rule)).toBe("begun → done < 30%, with 1d for each");
    expect(nameFor(draftOf("", rule, null))).toBe("done_low");
    expect(ruleOf(draftOf("a", { ...rule, when: "< 0.25" }, 1)).when).toBe("< 25%");
  });

  it("may be about the nodes themselves", () => {
    const rule = ruleOf({ ...NEW, kind: "fleet", metric: "disk_free < 10%", way: "given" });
    expect(rule).toMatchObject({ fleet: "disk_free < 10%", when: "", query: { metric: "" } });
    expect(ruleOf(draftOf("disks", rule, 1))).toEqual(rule);
    expect(nameFor({ ...NEW, kind: "fleet", metric: "disk_free < 10%", way: "given" })).toBe(
      "disk_free_10_alert",
    );
  });
});
