import { describe, expect, it } from "vitest";
import type { BoardPanel } from "../../api/dashboards";
import { askedOf } from "./panelQuestion";

const panel = (of: Partial<BoardPanel>): BoardPanel => ({
  id: "p",
  kind: "query",
  title: "T",
  x: 0,
  y: 0,
  w: 6,
  h: 4,
  ...of,
});

describe("an alert about what a panel shows", () => {
  it("is about the same metric and filters, of all groups together", () => {
    const query = {
      metric: "buy",
      agg: ["sum(amount)"],
      group_by: ["plan"],
      filter: ["source:web"],
    };
    expect(askedOf(panel({ query }), ["country_code:DE"])).toEqual({
      metric: "buy",
      agg: "sum(amount)",
      filters: ["source:web", "country_code:DE"],
    });
    const named = askedOf(panel({ query: { metric: "*", filter: ["event:buy"] } }), []);
    expect(named).toMatchObject({ metric: "buy", filters: [] });
  });

  it("is about the same share, also where both sides are of other events", () => {
    const done = { metric: "*", filter: ["event:signup_completed"] };
    const begun = { metric: "*", filter: ["event:signup_started"] };
    expect(
      askedOf(panel({ query: done, of: begun, threshold: 0.3, good: "up" }), []),
    ).toMatchObject({
      limit: 0.3,
      isLow: true,
    });
    expect(askedOf(panel({ query: done, of: begun }), [])).toMatchObject({
      metric: "signup_completed",
      per: "signup_started",
    });
    const wrong = { metric: "*", filter: ["event:error|crash"], agg: ["users"] };
    expect(
      askedOf(panel({ query: wrong, of: { metric: "*", agg: ["users"] } }), ["source:web"]),
    ).toMatchObject({
      formula: "users(*{event:error|crash}) / users(*)",
      filters: ["source:web"],
    });
  });

  it("reads commas in filters as the panel does", () => {
    const query = { metric: "buy", filter: ["plan:a\\,b", "source:web,path:{id}"] };
    expect(askedOf(panel({ query, of: { metric: "view" } }), [])?.formula).toBe(
      "buy{plan:a\\,b,source:web,path:{id\\}} / view",
    );
  });

  it("is a formula or an expression as it stands, and nothing of a text", () => {
    expect(
      askedOf(panel({ query: { metric: "", formula: "a - b", name: "left" } }), []),
    ).toMatchObject({
      formula: "a - b",
      name: "left",
    });
    const inPercent = { metric: "", formula: "buy / view", unit: "%" };
    expect(askedOf(panel({ query: inPercent, threshold: 5 }), [])).toMatchObject({ limit: 0.05 });
    expect(askedOf(panel({ kind: "promql", promql: "sum(a)" }), ["x:1"])).toEqual({
      promql: "sum(a)",
      name: "T",
    });
    expect(askedOf(panel({ kind: "text", text: "hello" }), [])).toBeNull();
  });
});
