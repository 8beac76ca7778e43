import { describe, expect, it } from "vitest";
import {
  asWord,
  change,
  moment,
  number,
  percent,
  percentTick,
  plusMinus,
  short,
  tick,
  UNKNOWN,
} from "./format";

const utc = (text: string) => Date.parse(text);

describe("commands to copy", () => {
  it("have names as one word, and run nothing of them", () => {
    expect(["page_view", "a b", "$(x)'; y"].map(asWord)).toEqual([
      "page_view",
      "'a b'",
      "'$(x)'\\''; y'",
    ]);
  });
});

describe("numbers as people read them", () => {
  it("never shows unknown as nought", () => {
    for (const unknown of [null, undefined]) {
      expect([number(unknown), short(unknown), percent(unknown)]).toEqual([
        UNKNOWN,
        UNKNOWN,
        UNKNOWN,
      ]);
      expect(change(unknown, 1)).toBeNull();
      expect(change(1, unknown)).toBeNull();
    }
    expect(number(0)).toBe("0");
  });

  it("writes shares on an axis with the digits that they have", () => {
    expect([0, 0.0025, 0.005, 0.0075, 0.01, 0.123].map(percentTick)).toEqual([
      "0 %",
      "0.25 %",
      "0.5 %",
      "0.75 %",
      "1 %",
      "12.3 %",
    ]);
  });

  it("prints counts whole and means to four digits", () => {
    expect(number(1234567)).toBe("1,234,567");
    expect(number(1234567.25)).toBe("1,234,567");
    expect(number(2.34567)).toBe("2.346");
    expect(short(1234567)).toBe("1.2M");
    expect(plusMinus(0)).toBeNull();
    expect(plusMinus(0.00004)).toBe("± 0.004 %");
    expect(plusMinus(0.012)).toBe("± 1.2 %");
  });

  it("says how much a figure changed, and not when there is nothing to divide by", () => {
    expect(change(150, 100)).toBe("+50.0 %");
    expect(change(50, 100)).toBe("−50.0 %");
    expect(change(0.021, 0.02, true)).toBe("+0.10 points");
    expect(change(3_900, 100)).toBe("39 times");
    expect([change(-10, -5), change(5, -5)], "of less than nothing").toEqual([
      "−100.0 %",
      "+200.0 %",
    ]);
    expect(change(5, 0)).toBeNull();
    expect(change(0, 0)).toBe("no change");
  });
});

describe("moments", () => {
  it("have their year where a day and a month may be those of another", () => {
    const now = utc("2026-12-17T12:00:00Z");
    expect(moment(utc("2026-12-16T23:00:00Z"), "Europe/Berlin", now)).toBe("Thu 17 Dec, 00:00");
    expect(moment(utc("2023-12-23T23:00:00Z"), "Europe/Berlin", now)).toBe(
      "Sun, 24 Dec 2023, 00:00",
    );
  });
});

it("an axis over years names them", () => {
  const over = (days: number) => tick(Date.UTC(2025, 2, 9), "UTC", days * 86_400_000);
  expect([over(90), over(900)]).toEqual(["9 Mar", "Mar 2025"]);
});
