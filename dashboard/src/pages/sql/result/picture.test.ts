import { expect, test } from "vitest";
import { msOf, pictureOf } from "./picture";

const rows = (types: string[], ...all: unknown[][]) => ({
  columns: types.map((type, at) => ({ name: `c${at}`, type })),
  rows: all,
});
const at = (hour: number) => `2026-12-20T${String(hour).padStart(2, "0")}:00:00Z`;

test("a time makes lines, and bars where steps have no row", () => {
  const whole = pictureOf(
    rows(["timestamp", "integer", "number"], [at(1), 5, 0.5], [at(0), 3, 0.1], [at(2), 4, 0.2]),
  );
  expect(whole).toMatchObject({
    kind: "time",
    isWhole: true,
    lines: [{ values: [3, 5, 4] }, { values: [0.1, 0.5, 0.2] }],
  });
  const gaps = pictureOf(rows(["timestamp", "integer"], [at(0), 3], [at(1), 5], [at(4), 4]));
  expect(gaps).toMatchObject({ isWhole: false, lines: [{ values: [3, 5, null, null, 4] }] });
  const months = pictureOf(
    rows(["date", "integer"], ["2026-01-01", 1], ["2026-02-01", 2], ["2026-03-01", 3]),
  );
  expect(months).toMatchObject({
    isWhole: true,
    times: ["2026-01-01", "2026-02-01", "2026-03-01"].map((day) => Date.parse(day)),
  });
  const groups = pictureOf(
    rows(["timestamp", "text", "integer"], [at(0), "a", 1], [at(0), "b", 2], [at(1), "a", 3]),
  );
  expect(groups).toMatchObject({
    isWhole: false,
    lines: [
      { name: "a", values: [1, 3] },
      { name: "b", values: [2, null] },
    ],
  });
});

test("texts make bars, one row figures, and the rest stays a table", () => {
  expect(pictureOf(rows(["text", "integer"], ["a", 2], [null, 1]))).toMatchObject({
    kind: "bars",
    bars: [{ value: 2 }, { name: null }],
  });
  expect(pictureOf(rows(["integer", "number"], [2, null]))).toMatchObject({
    kind: "figures",
    figures: [{ value: 2 }, { value: null }],
  });
  for (const other of [
    rows(["text", "integer"], ["a", 2], ["b", -1]),
    rows(["text", "text", "integer"], ["a", "b", 2], ["a", "c", 2]),
    rows(["timestamp", "integer"], [at(0), 2], [at(0), 3]),
    rows(
      ["timestamp", "integer"],
      ["2026-01-01T00:00:00.000Z", 2],
      ["2026-01-01T00:00:00.001Z", 3],
      ["2026-06-01T00:00:00Z", 3],
    ),
    rows(["timestamp", "text"], [at(0), "a"]),
    rows(["integer", "list"], [1, [2]]),
    rows(["integer"], [1], [2]),
  ]) {
    expect(pictureOf(other), JSON.stringify(other.rows)).toBeNull();
  }
});

test("a time without a zone is UTC", () => {
  for (const text of [
    "2026-12-20T05:00:00",
    "2026-12-20 05:00:00",
    "2026-12-20T05:00:00Z",
    "2026-12-20T06:00:00+01:00",
  ]) {
    expect(msOf(text), text).toBe(Date.parse(at(5)));
  }
  expect([msOf("2026-12-20"), msOf("soon"), msOf(7)]).toEqual([
    Date.parse("2026-12-20"),
    null,
    null,
  ]);
});
