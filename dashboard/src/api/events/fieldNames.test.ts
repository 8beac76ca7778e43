import { expect, it } from "vitest";
import { groupValue, propertyInQuery } from "./fieldNames";

it("a property named event_id is not mistaken for the id of an event", () => {
  expect(propertyInQuery("event_id")).toBe("properties.event_id");
});

it.each([
  ["origin", "properties.origin", "x"],
  ["event_id", "properties.event_id", "x"],
  ["country", "country_code", "x"],
  ["device", "device_type", "x"],
  ["event_name", "event", "x"],
  ["country", "properties.country", null],
  ["source", "properties.source", null],
  ["user.plan", "properties.user.plan", null],
])("a group is found under any spelling of its dimension: %s, %s", (one, other, value) => {
  expect(groupValue({ first: "y", [one]: "x" }, other)).toBe(value);
  expect(groupValue({ first: "y", [other]: "x" }, one)).toBe(value);
});
