import { expect, it } from "vitest";
import { canBeKept } from "./KeepAsMetric";

it.each([
  [{ agg: ["users", "sum(properties.amount)"] }, true],
  [{ metric: "*", filters: ["event:buy"] }, true],
  [{ metric: "*", filters: ["!event:buy"] }, false],
  [{ agg: ["count", "unique(properties.sku)"] }, false],
  [{ agg: ["people"] }, false],
  [{ formula: "buy / visit" }, false],
  [{ groupBy: ["user_id"] }, false],
  [{ filters: ["session_id:s1"] }, false],
])("%j can be kept as a metric: %s", (query, expected) => {
  expect(canBeKept({ metric: "buy", groupBy: ["plan"], ...query })).toBe(expected);
});
