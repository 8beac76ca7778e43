import { describe, expect, it } from "vitest";
import { type BoardPanel, dashboardSchema } from "../../api/dashboards";
import { questionSchema } from "../explore/question";
import type { Place } from "./layout";
import {
  aggregatesOf,
  listOf,
  namedBy,
  pictureOf,
  queryOf,
  shareOf,
  titleOf,
  widestOf,
} from "./questions";

const place = (id: string, x: number, y: number, w = 6, h = 4): Place => ({ id, x, y, w, h });

describe("the values to choose from", () => {
  const panel = (rest: Partial<BoardPanel>): BoardPanel => ({
    ...place("a", 0, 0),
    title: "",
    kind: "query",
    ...rest,
  });
  const buys = panel({
    query: {
      metric: "buy",
      agg: ["users"],
      filter: ["shop:a"],
      group_by: ["page"],
      compare: "week",
    },
  });

  it("come from a panel that groups by them, if none counts everything", () => {
    expect(widestOf([panel({ query: { metric: "error" } }), buys], "page").metric).toBe("buy");
  });

  it("are ranked where each is a share, even if a line was asked for", () => {
    const line = { ...buys, picture: "line" as const };
    expect([line, { ...line, of: { metric: "*" } }].map(pictureOf)).toEqual(["line", "ranking"]);
  });

  it("are those of a question that a panel asks", () => {
    expect(widestOf([panel({ text: "hello" }), buys], "plan")).toEqual({
      metric: "buy",
      agg: ["users"],
      groupBy: ["page"],
      filters: ["shop:a"],
    });
    expect(
      widestOf([buys, panel({ query: { metric: "error" }, of: { metric: "*" } })], "page"),
    ).toEqual({
      metric: "*",
      agg: ["count"],
    });
  });
});

describe("the question behind a panel", () => {
  it("names its event, and is a formula where it is a share", () => {
    const done = { metric: "*", filter: ["event:signup_completed"] };
    const begun = { metric: "*", filter: ["event:signup_started", "plan:pro"] };
    expect(namedBy(begun)).toEqual({ metric: "signup_started", filter: ["plan:pro"] });
    const several = { metric: "*", filter: ["event:a|b"] };
    expect(namedBy(several)).toBe(several);
    expect([
      shareOf(done, begun),
      shareOf({ ...several, agg: "users" }, { metric: "*", agg: ["users"] }),
    ]).toEqual(["signup_completed / signup_started{plan:pro}", "users(*{event:a|b}) / users(*)"]);
    expect(shareOf({ metric: "a", agg: "sum" }, begun)).toBeNull();
    expect(shareOf({ metric: "a", filter: "user_id:auth0\\|123" }, begun)).toBeNull();
  });
});

describe("questions in a file", () => {
  it("may say null for what they leave out", () => {
    const query = { metric: null, formula: "a / b", filter: null, top: null };
    const read = dashboardSchema.parse({
      title: "T",
      panels: [{ ...place("a", 0, 0), kind: "query", query }],
    });
    expect(read.panels[0]?.query).toEqual({ metric: "", formula: "a / b" });
    expect(read.panels[0]?.of).toBeUndefined();
  });

  it("may ask for values that events say", () => {
    const asked = { metric: "purchase", agg: "sum(properties.amount)" };
    expect([queryOf(asked).agg, aggregatesOf(asked)]).toEqual([
      ["sum(properties.amount)"],
      ["sum"],
    ]);
    const title = titleOf({ ...place("a", 0, 0), title: "", kind: "query", query: asked });
    expect(title).toBe("Sum of amount of purchase");
    expect(
      questionSchema.parse({ agg: ["avg(properties.load_ms)", "users(account)"] }).agg,
    ).toHaveLength(2);
  });

  it("may be lists or comma lists, and have a name in words", () => {
    expect([listOf("a,b\\,c"), listOf(["a,b"]), listOf(undefined)]).toEqual([
      ["a", "b,c"],
      ["a,b"],
      [],
    ]);
    const query = { metric: "*", filter: ["event:login"], agg: "users", group_by: "country_code" };
    expect(titleOf({ ...place("a", 0, 0), title: "", kind: "query", query })).toBe(
      "Users of login by country code",
    );
  });
});
