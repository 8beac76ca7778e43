import { expect, test } from "vitest";
import { missing, parametersOf, valuesOf } from "./parameters";

test("parameters are those that the text leaves open, by their type", () => {
  const text = `-- title: Daily
-- parameter days: integer = 7 -- how far back
-- parameter source: text
select '$no', "$neither", $days, $source, $other -- $nor
/* $this */`;
  const parameters = parametersOf(text);
  expect(parameters.map(({ name, type, value, about }) => [name, type, value, about])).toEqual([
    ["days", "integer", "7", "how far back"],
    ["source", "text", null, ""],
    ["other", "text", null, ""],
  ]);
  expect(missing(parameters, { source: "web", days: "soon" })).toEqual(["days", "other"]);
  expect(valuesOf(parameters, { source: "5", other: "x" })).toEqual({
    days: 7,
    source: "5",
    other: "x",
  });
});
