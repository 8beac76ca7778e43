import { describe, expect, it } from "vitest";
import { wallClock } from "../lib/zone";
import { closedValues, fromWholeStep, lonePoints, openFrom, readFrom, ticksOf } from "./axis";

const HOUR_MS = 3_600_000;
const utc = (text: string) => Date.parse(text);

describe("the time axis", () => {
  const hours = (from: string, n: number) =>
    Array.from({ length: n }, (_, i) => utc(from) + i * HOUR_MS);

  it("has its ticks at round times of the zone", () => {
    const ticks = ticksOf(hours("2026-01-01T05:00:00Z", 25), "Europe/Berlin");
    expect(ticks.length).toBeGreaterThan(4);
    for (const ms of ticks)
      expect(Number(wallClock(ms, "Europe/Berlin").slice(11, 13)) % 3).toBe(0);
    expect(ticksOf([], "UTC")).toEqual([]);
    expect(ticksOf(hours("2026-01-01T05:00:00Z", 1), "UTC")).toHaveLength(1);
  });

  it("begins with a whole step", () => {
    const times = hours("2026-01-01T00:00:00Z", 4);
    const series = [
      { key: "a", label: "a", values: [1, 20, 20, 5], color: "", kind: "line" as const },
    ];
    const from = readFrom({ from: "2026-01-01T00:40:00Z" });
    const drawn = fromWholeStep({ times, series, readFromMs: from });
    expect([drawn.times, drawn.series[0]?.values]).toEqual([times.slice(1), [20, 20, 5]]);
    for (const readFromMs of [
      times[0],
      undefined,
      readFrom({ from: "2026-01-01T00:40:00Z", rounded: true }),
    ]) {
      expect(fromWholeStep({ times, series, readFromMs }).times).toEqual(times);
    }
    const short = { times: times.slice(0, 2), series, readFromMs: from };
    expect(fromWholeStep(short), "something has to be left").toBe(short);
  });

  it("ends lines, and not bars, with the last step that is over", () => {
    const times = hours("2026-01-01T00:00:00Z", 3);
    const drawn = (kind: "line" | "bar", openFromMs: number | null | undefined) =>
      closedValues({ key: "a", label: "a", values: [5, 6, 1], color: "", kind }, times, openFromMs);
    expect([drawn("line", times[2]), drawn("bar", times[2]), drawn("line", null)]).toEqual([
      [5, 6, null],
      [5, 6, 1],
      [5, 6, 1],
    ]);
    expect(drawn("line", times[0]), "there is nothing else").toEqual([5, 6, 1]);
    const first = {
      key: "a",
      label: "a",
      values: [null, null, 3],
      color: "",
      kind: "line" as const,
    };
    expect(closedValues(first, times, times[2]), "the first events ever").toEqual([null, null, 3]);
  });

  it("marks the last step only while it is not over", () => {
    const times = hours("2026-01-01T00:00:00Z", 3);
    expect(openFrom(times, HOUR_MS, "2026-01-01T02:20:00Z", true)).toBe(times[2]);
    const later = utc("2026-02-01T00:00:00Z");
    expect(openFrom(times, HOUR_MS, "2026-01-01T03:00:00Z", false, later)).toBeNull();
    expect(
      openFrom(times, HOUR_MS, "2026-01-01T03:00:00Z", false, utc("2026-01-01T02:10:00Z")),
    ).toBe(times[2]);
    expect(openFrom([], HOUR_MS, undefined, true)).toBeNull();
    const months = ["2026-01-01", "2026-02-01", "2026-03-01"].map(utc);
    expect(
      openFrom(months, 31 * 24 * HOUR_MS, "2026-03-02T00:00:00Z", true),
      "February is over",
    ).toBe(months[2]);
  });
});

it("finds the points that no line reaches", () => {
  expect(lonePoints([0, null, 1, 2, null, 3])).toEqual([0, 5]);
});
