import { expect, test } from "vitest";
import { titled, titleIn } from "./title";

test("a title is written once", () => {
  expect(titled("select 1", "One $1 query")).toBe("-- title: One $1 query\nselect 1");
  const text = "-- about: x\n-- title: Old\nselect 1";
  expect([titleIn(text), titled(text, "New $& one")]).toEqual([
    "Old",
    "-- about: x\n-- title: New $& one\nselect 1",
  ]);
});
