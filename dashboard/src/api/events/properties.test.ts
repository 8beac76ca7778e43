import { QueryClient } from "@tanstack/react-query";
import { expect, it, vi } from "vitest";
import { saidQuery } from "./properties";

const EVENTS: Record<string, object[]> = {
  last_year: [{ properties: { imported: 1 } }],
  recent: [{ properties: { plan: "pro", cart: { size: 1 }, tags: ["a"] } }],
};
vi.mock("./events", () => ({
  events: async (asked: string) => {
    const range = new URLSearchParams(asked).get("range") ?? "recent";
    if (range === "400d") throw new Error("a file is archived");
    return { data: EVENTS[range] ?? [] };
  },
}));

const said = (range: string) => new QueryClient().fetchQuery(saidQuery("buy", { range }, "UTC"));

it("properties come from the page's range", async () => {
  expect(await said("last_year")).toEqual({ names: ["imported"], numbers: ["imported"] });
});

it("an empty range offers recent properties, but no lists or objects", async () => {
  expect(await said("1h")).toEqual({ names: ["plan"], numbers: [] });
});

it("so does a range that cannot be read", async () => {
  expect((await said("400d")).names).toEqual(["plan"]);
});
