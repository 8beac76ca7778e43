import { describe, expect, it } from "vitest";
import type { Rule } from "../../../api/alerts";
import { questionSchema } from "../../explore/question";
import { askedOf, causeOf } from "./causeQuestion";

const rule: Rule = {
  query: { metric: "signup_completed", agg: "count", over: "1h", per: "signup_started" },
  when: "< 30%",
  severity: "error",
};
const now = Date.parse("2026-03-11T12:30:00Z");

describe("what an incident may come from", () => {
  it("is asked of its metric, by what the events say, with how it was before", () => {
    const asked = causeOf(
      rule.query,
      { from: "2026-03-11T10:20:00Z", to: null },
      "mail_domain",
      now,
    );
    expect(asked).toEqual({
      metric: "signup_completed",
      range: "6h",
      step: "15m",
      group: ["mail_domain"],
    });
    expect(questionSchema.parse(asked)).toEqual(asked);
  });

  it("is of that time where it is over, or began long ago", () => {
    const over = causeOf(
      rule.query,
      { from: "2026-03-11T08:00:00Z", to: "2026-03-11T08:30:00Z" },
      "plan",
      now,
    );
    expect(over).toMatchObject({
      from: "2026-03-11T05:00:00.000Z",
      to: "2026-03-11T09:30:00.000Z",
    });
    const old = causeOf(rule.query, { from: "2026-03-01T08:00:00Z", to: null }, "plan", now);
    expect(old).toMatchObject({ from: "2026-03-01T05:00:00.000Z", to: "2026-03-02T05:00:00.000Z" });
    expect(questionSchema.parse(old)).toEqual(old);
  });

  it("is looked for among those that are affected", () => {
    const group = { group: { country_code: "DE" }, from: "", to: null, says: "" };
    const asked = askedOf(rule, { metrics: ["signup_completed"], groups: [group] });
    expect(asked).toEqual({
      metric: "signup_completed",
      agg: "count",
      filter: ["country_code:DE"],
    });
    const formula = { ...rule, query: { ...rule.query, metric: "", formula: "a / b" } };
    expect(askedOf(formula, { metrics: ["a", "b"], groups: [group, group] })).toMatchObject({
      metric: "a",
      filter: [],
    });
  });
});
