import { expect, it } from "vitest";
import { fitOf, foundIn } from "./matching";

it("finds what is called so before what only speaks of it", () => {
  const all = [
    { value: "errors", hint: "Errors, by kind and page" },
    { value: "feature_usage", hint: null },
    { value: "landing_page", hint: undefined },
    { value: "page_load", hint: "Page load time" },
    { value: "page_view" },
  ];
  expect(foundIn(all, "page").map(({ value }) => value)).toEqual([
    "page_load",
    "page_view",
    "landing_page",
    "errors",
  ]);
  expect(foundIn(all, "Page view").map(({ value }) => value)).toEqual(["page_view"]);
  expect(foundIn(all, "")).toEqual(all);
  expect([fitOf({ value: "a" }, "("), fitOf({ value: "a(b" }, "(")]).toEqual([0, 0.7]);
});
