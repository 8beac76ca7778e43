import { describe, expect, it } from "vitest";
import { panelOf } from "./AddToBoard";
import { queryOf } from "./questions";

describe("a question of the page Explore", () => {
  it("is the same on a dashboard, also as a formula", () => {
    const { query, title, unit } = panelOf(
      { formula: "buy / view", name: "conversion", unit: "%", running: 7 },
      "a",
    );
    expect([title, unit]).toEqual(["Conversion", "%"]);
    expect(query && queryOf(query)).toEqual({
      metric: "",
      formula: "buy / view",
      name: "conversion",
      unit: "%",
    });
    const plain = panelOf(
      { metric: "view", agg: ["users"], group: ["page"], picture: "table" },
      "b",
    ).query;
    expect(plain && queryOf(plain)).toEqual({ metric: "view", agg: ["users"], groupBy: ["page"] });
  });
});
