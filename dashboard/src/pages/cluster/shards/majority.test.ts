import { expect, it } from "vitest";
import { lacksMajority } from "./majority";

it("counts only working voters towards a majority", () => {
  const nodes = ["n1", "n2", "n3"].map((name) => ({ name, alive: name !== "n2" }));
  const on = (node: string) => ({ node, role: "follower" as const, lag: 0, stopped: null });
  const others = [on("n1"), on("n2")];
  expect(lacksMajority([...others, on("n3")], nodes)).toBe(false);
  expect(lacksMajority([...others, { ...on("n3"), role: "learner" }], nodes)).toBe(true);
  expect(lacksMajority([...others, { ...on("n3"), stopped: "damaged" }], nodes)).toBe(true);
  expect(lacksMajority([], nodes)).toBe(false);
});
