import { expect, it } from "vitest";
import { barSlot, clicked, needsCanvas, type Series } from "./model";

it.each<[number, Series["kind"][], boolean]>([
  [168, ["bar", "bar", "line"], false],
  [500, ["bar", "bar", "line"], true],
  [500, ["line", "line", "line"], false],
  [1_440, ["line", "line"], true],
])("bars go to the canvas sooner than lines: %i steps of %j", (length, kinds, isCanvas) => {
  const times = Array.from({ length }, (_, i) => i);
  const series = kinds.map((kind) => ({ key: "", label: "", color: "", values: times, kind }));
  expect(needsCanvas({ times, series })).toBe(isCanvas);
});

it("puts the bars of a step side by side, and leaves no room for lines", () => {
  const series = [{ kind: "bar" }, { kind: "line" }, { kind: "bar" }] as const;
  expect(barSlot(series, 0)).toEqual({ left: expect.closeTo(0.1), width: 0.4 });
  expect(barSlot(series, 2)).toEqual({ left: expect.closeTo(0.5), width: 0.4 });
});

it("a click goes to the bar under it, whatever its height, unless a line passes there", () => {
  const big = { kind: "bar", y: 100 } as const;
  const small = { kind: "bar", y: 10 } as const;
  const line = { kind: "line", y: 50 } as const;
  const at = (across: number, y: number) =>
    clicked([big, line, small], across, (one) => Math.abs(one.y - y));
  expect([at(0.3, 12), at(0.7, 95), at(0.3, 53)]).toEqual([big, small, line]);
  const unknown = (one: { y: number }) => (one === big ? Number.POSITIVE_INFINITY : 40);
  expect(clicked([big, small], 0.3, unknown)).toBe(small);
});
