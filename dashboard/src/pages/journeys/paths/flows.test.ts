import { describe, expect, it } from "vitest";
import { columnOf, drawn, flowsOf, type Picked } from "./flows";

const node = (name: string | null, people: number) => ({ name, people });
const link = (column: number, from: string, to: string | null, people: number) => ({
  column,
  from,
  to,
  people,
});
const answer = {
  columns: [[node("a", 150), node("b", 50)], [node(null, 149), node("c", 51)], [node(null, 200)]],
  links: [
    link(1, "c", null, 51),
    link(0, "b", "c", 50),
    link(0, "a", "c", 1),
    link(0, "a", null, 149),
  ],
};

describe("paths", () => {
  it("lists ways in the order of the picture, with their share of where they begin", () => {
    expect(flowsOf(answer).map(({ from, to, toRow, share }) => [from, to, toRow, share])).toEqual([
      ["a", null, 0, 149 / 150],
      ["a", "c", 1, 1 / 150],
      ["b", "c", 1, 1],
      ["c", null, 0, 1],
    ]);
  });

  it("draws the large ways, or all of what was picked", () => {
    const people = (picked: Picked | null) =>
      drawn(flowsOf(answer), picked, 200).map((flow) => flow.people);
    expect(people(null)).toEqual([149, 50, 51]);
    expect(people({ column: 1, name: "c" })).toEqual([1, 50, 51]);
  });

  it("counts only those who were picked in the columns beside them", () => {
    const picked = { column: 0, name: "b" };
    expect(columnOf(answer, 1, picked)).toEqual({
      nodes: [node(null, 0), node("c", 50)],
      of: 50,
      isOfPicked: true,
    });
    expect(columnOf(answer, 2, picked)).toMatchObject({ of: 200, isOfPicked: false });
  });

  it("keeps those who did nothing more", () => {
    expect(columnOf(answer, 2, { column: 1, name: null }).of).toBe(149);
    expect(columnOf(answer, 1, { column: 2, name: null }).nodes).toEqual(answer.columns[1]);
  });
});
