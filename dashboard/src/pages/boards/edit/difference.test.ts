import { describe, expect, it } from "vitest";
import type { BoardPanel, Dashboard } from "../../../api/dashboards";
import type { Place } from "../layout";
import { differences, merged } from "./difference";

const place = (id: string, x: number, y: number, w = 6, h = 4): Place => ({ id, x, y, w, h });

describe("two who change the same dashboard", () => {
  const panel = (id: string, text: string, x = 0) =>
    ({ ...place(id, x, 0), title: id, kind: "text", text }) as BoardPanel;
  const board = (...panels: BoardPanel[]): Dashboard => ({ title: "T", panels });
  const base = board(panel("a", "1"), panel("b", "1", 6));

  it("see what each did, and both hold where they do not meet", () => {
    const mine = board(panel("a", "2"), panel("b", "1", 6), panel("new", "1"));
    const theirs = { ...board(panel("a", "1"), panel("b", "3", 6)), title: "U" };
    expect(differences(base, theirs)).toEqual(["changed “b”", "changed the title"]);
    const both = merged(base, mine, theirs);
    expect(both.both).toEqual([]);
    expect([both.dashboard.title, ...both.dashboard.panels.map(({ text }) => text)]).toEqual([
      "U",
      "2",
      "1",
      "3",
    ]);
  });

  it("are told where they do: nothing that somebody changed goes unseen", () => {
    const mine = board(panel("a", "2"));
    const theirs = board(panel("a", "3"), panel("b", "4", 6));
    const { both, dashboard } = merged(base, mine, theirs);
    expect(both).toEqual(["“a”", "“b”"]);
    expect(dashboard.panels.map(({ text }) => text)).toEqual(["2", "4"]);
    expect(merged(base, base, board(panel("a", "1"))).dashboard.panels).toHaveLength(1);
  });
});
