import { describe, expect, it } from "vitest";
import { isZone, midnight, momentOf, offsetMs, wallClock } from "./zone";

const HOUR_MS = 3_600_000;
const utc = (text: string) => Date.parse(text);

describe("wall clocks", () => {
  it("goes to a zone and back, also by +05:45 and over a change of clocks", () => {
    expect(wallClock(utc("2026-01-01T00:00:00Z"), "Asia/Kathmandu")).toBe("2026-01-01T05:45");
    for (const tz of [
      "UTC",
      "Asia/Kathmandu",
      "Europe/Berlin",
      "America/New_York",
      "Australia/Lord_Howe",
    ]) {
      for (
        let ms = utc("2026-03-01T00:00:00Z");
        ms < utc("2026-04-10T00:00:00Z");
        ms += 7 * HOUR_MS
      ) {
        const back = momentOf(wallClock(ms, tz), tz) ?? 0;
        expect(wallClock(back, tz)).toBe(wallClock(ms, tz));
      }
    }
  });

  it("takes a time that the clocks skip as the moment after, and a twice told one as one of both", () => {
    expect(momentOf("2026-03-29T02:30", "Europe/Berlin")).toBe(utc("2026-03-29T01:30:00Z"));
    expect(["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z"].map(utc)).toContain(
      momentOf("2026-10-25T02:30", "Europe/Berlin"),
    );
    expect(momentOf("", "UTC")).toBeNull();
  });

  it("finds midnight on days of 23 and 25 hours", () => {
    const noon = utc("2026-03-29T10:00:00Z");
    expect(midnight(noon, "Europe/Berlin", 1) - midnight(noon, "Europe/Berlin")).toBe(23 * HOUR_MS);
    const autumn = utc("2026-10-25T10:00:00Z");
    expect(midnight(autumn, "Europe/Berlin", 1) - midnight(autumn, "Europe/Berlin")).toBe(
      25 * HOUR_MS,
    );
  });

  it("knows a zone from what is none", () => {
    expect([isZone("Asia/Kathmandu"), isZone("UTC"), isZone("Mars/Olympus")]).toEqual([
      true,
      true,
      false,
    ]);
    expect(offsetMs(utc("2026-07-01T00:00:00Z"), "America/New_York")).toBe(-4 * HOUR_MS);
  });
});
