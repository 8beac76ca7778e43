import { LIVE_ROWS_MAX, queryString } from "@tallymesh/react";
import { describe, expect, it } from "vitest";
import {
  comparedWith,
  endsNow,
  FINE_DAYS_MAX,
  fineStepFor,
  rangeMs,
  rowsFor,
  shownSchema,
  spanOf,
  stepFor,
  timeOf,
  viewSchema,
  zoomOf,
} from "./view";

describe("the view in the address", () => {
  it("drops what cannot be read and keeps the rest", () => {
    expect(
      viewSchema.parse({ range: "7 days", tz: "UTC", compare: "never", filter: ["a:b"] }),
    ).toEqual({
      tz: "UTC",
      filter: ["a:b"],
    });
  });

  it("reads names of digits that others wrote into a link", () => {
    expect(
      ["2026", 2026, 1.5, undefined].map((board) => shownSchema.parse({ board }).board),
    ).toEqual(["2026", "2026", undefined, undefined]);
  });

  it("takes a custom range before a relative one", () => {
    const view = viewSchema.parse({
      range: "6h",
      from: "2026-01-01T00:00:00Z",
      to: "2026-01-03T00:00:00Z",
    });
    expect(timeOf(view)).toEqual({ from: "2026-01-01T00:00:00Z", to: "2026-01-03T00:00:00Z" });
    expect(rangeMs(view)).toBe(2 * 86_400_000);
    expect(stepFor(view)).toBe("15m");
  });

  it("knows how long a range of the calendar may be", () => {
    const days = ["today", "this_week", "last_month", "last_7_full_days", "last_3_full_months"].map(
      (range) => rangeMs(viewSchema.parse({ range })) / 86_400_000,
    );
    expect(days).toEqual([1, 7, 31, 7, 93]);
    expect(timeOf({ range: "this_week", week: "sunday" })).toEqual({
      range: "this_week",
      weekStart: "sunday",
    });
    expect([stepFor({ range: "last_month" }), stepFor({ range: "30d" })]).toEqual(["1d", "1h"]);
    expect([endsNow({}), endsNow({ range: "today" })]).toEqual([true, false]);
    expect([comparedWith("year"), comparedWith("2025-11-28")]).toEqual([
      "year before",
      "time from 2025-11-28",
    ]);
  });

  it("knows from when to when a range of the calendar is", () => {
    const now = Date.parse("2026-04-02T22:30:00Z");
    const span = (range: string, week?: "sunday") => {
      const { fromMs, toMs } = spanOf({ range, week }, "Europe/Berlin", now);
      return [fromMs, toMs].map((ms) => new Date(ms).toISOString().slice(5, 16));
    };
    expect(span("today")).toEqual(["04-02T22:00", "04-03T22:00"]);
    expect(span("yesterday")).toEqual(["04-01T22:00", "04-02T22:00"]);
    expect(span("this_week")).toEqual(["03-29T22:00", "04-05T22:00"]);
    expect(span("last_week", "sunday")).toEqual(["03-21T23:00", "03-28T23:00"]);
    expect(span("last_month")).toEqual(["02-28T23:00", "03-31T22:00"]);
    expect(span("last_quarter")).toEqual(["12-31T23:00", "03-31T22:00"]);
    expect(span("last_7_full_days")).toEqual(["03-26T23:00", "04-02T22:00"]);
    expect(span("24h")).toEqual(["04-01T22:30", "04-02T22:30"]);
  });

  it("asks for as many rows as the range has steps, minute by minute up to a week", () => {
    const steps = ["1h", "24h", "2d", "7d", "8d", "60d"].map((range) => fineStepFor({ range }));
    expect(steps).toEqual(["1m", "1m", "1m", "1m", "1h", "1d"]);
    expect(rowsFor({ range: "24h" }, "1m")).toBe(1_442);
    expect(rowsFor({ range: `${FINE_DAYS_MAX}d` }, "1m"), "the node pushes it").toBeLessThanOrEqual(
      LIVE_ROWS_MAX,
    );
  });

  it("shows the whole month that was clicked, whatever the length of the first one", () => {
    const DAY_MS = 86_400_000;
    const shown = (start: string, days: number) =>
      zoomOf(Date.parse(start), days * DAY_MS, "Europe/Berlin").to;
    expect(shown("2026-02-28T23:00:00Z", 28)).toBe("2026-03-31T22:00:00.000Z");
    expect(shown("2026-01-31T23:00:00Z", 31)).toBe("2026-02-28T23:00:00.000Z");
    expect(shown("2026-09-30T22:00:00Z", 30)).toBe("2026-10-31T23:00:00.000Z");
  });

  it("spells equal questions equally", () => {
    const query = {
      metric: "a b",
      groupBy: ["x,y", "z"],
      filters: ["device_type:mobile"],
      range: "1h",
    };
    expect(queryString(query)).toBe(
      "metric=a+b&range=1h&group_by=x%5C%2Cy%2Cz&filter=device_type%3Amobile",
    );
  });
});
