import { expect, it } from "vitest";
import { pictureOf } from "../pages/sql/result/picture";
import { keepDigits } from "./longInteger";

const read = (source: string) => keepDigits("", JSON.parse(source), { source });

it("only integers that may have been rounded keep their digits", () => {
  expect(String(read("-1234567890123456789"))).toBe("-1234567890123456789");
  expect(["7", "1.5", "1e30", '"7"'].map(read)).toEqual([7, 1.5, 1e30, "7"]);
});

it("a long integer is left to the table, not rounded in a figure", () => {
  const columns = [{ name: "id", type: "integer" }];
  expect(pictureOf({ columns, rows: [[read("1234567890123456789")]] })).toBeNull();
});
