import type { Receipt } from "@tallymesh/react";
import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { line, sentences, type Told, unbroken, whyPartial } from "./receiptText";

const told = (receipt: Partial<Receipt> = {}, asked: Partial<Told["asked"]> = {}): Told => ({
  asked: { metric: "*", ...asked },
  receipt: {
    complete: true,
    from: "2026-01-01T00:00:00Z",
    to: "2026-01-02T00:00:00Z",
    shards: { asked: 16, answered: 16 },
    watermark: null,
    freshness_ms: 2,
    error: { count: 0 },
    sampled: 1,
    other_share: 0,
    sources: ["windows"],
    grain: "hour",
    cache_age_ms: null,
    took_ms: 3,
    ...receipt,
  },
});

describe("the line under a panel", () => {
  it("says how complete, how exact and how quick", () => {
    expect(line([told()])).toBe("complete · 16 of 16 shards · exact · 3 ms");
    expect(line([told({ error: { count: 0, users: 0.023 }, took_ms: 0 })])).toBe(
      "complete · 16 of 16 shards · users ± 2.3 % · under 1 ms",
    );
    expect(line([told({ other_share: 0.04 })])).toBe(
      "complete · 16 of 16 shards · 4.0 % in __other__ · 3 ms",
    );
    expect(line([told({ sampled: 0.1 }), told()])).toBe(
      "complete · 16 of 16 shards · 10.0 % sampled · 3 ms",
    );
  });

  it("understates neither a tiny share nor an unbounded error", () => {
    expect(line([told({ error: { p50: 1 }, sampled: 0.0001, other_share: 0.0002 })])).toBe(
      "complete · 16 of 16 shards · p50 ± 100 % or more (a value is too close to zero) · < 0.1 % sampled, which adds to the error · < 0.1 % in __other__ · 3 ms",
    );
  });

  it("says what a new metric has not counted, and how to count it", () => {
    const { from, to } = told().receipt;
    const backfill = "tallymesh replay --metric sales";
    const one = told({ complete: false, uncounted: [{ metric: "sales", from, to, backfill }] });
    expect(line([one])).toBe("partial · some was never counted · 16 of 16 shards · 3 ms");
    expect(sentences([one, one], "UTC", false).filter((s) => s.term === "Not counted")).toEqual([
      { term: "Not counted", text: expect.stringContaining(backfill) },
    ]);
  });

  it("says since when data is kept", () => {
    const one = told({ complete: false, kept_since: "2026-01-01T09:30:00Z" });
    expect(sentences([one, one], "UTC", false).filter((s) => s.term === "Expired")).toEqual([
      { term: "Expired", text: expect.stringContaining("09:30") },
    ]);
  });

  it.each([
    ["2026-01-01T00:00:00.500Z", "Some of this range is older than what is kept (retention)."],
    ["2025-12-31T09:30:00Z", "Some of the compared range is older than what is kept (retention)."],
    [undefined, "Some of this or the compared range may be missing; the answer does not say why."],
  ])("blames expiry only as far as the receipt does: %s", (kept_since, text) => {
    const compared = { from: "2025-12-31T00:00:00Z", to: told().receipt.from };
    expect(whyPartial([told(), told({ complete: false, compared, kept_since })])).toBe(text);
  });

  it("does not call lost events expired", () => {
    const { from, to } = told().receipt;
    const one = told({ complete: false, kept_since: to, lost: { from, to } });
    expect(sentences([one], "UTC", false).map((s) => s.term)).not.toContain("Expired");
  });

  it("says that data was lost", () => {
    const { from, to } = told().receipt;
    const one = told({ complete: false, lost: { from, to } });
    expect(line([one])).toBe("partial · data was lost · 16 of 16 shards · 3 ms");
    expect(sentences([one, one], "UTC", false).filter((s) => s.term === "Lost")).toEqual([
      { term: "Lost", text: expect.stringMatching(/^Events from .* to .* may be missing/) },
    ]);
  });

  it("says that forgotten people are left out", () => {
    const terms = (...all: Told[]) => sentences(all, "UTC", false).map((s) => s.term);
    expect(terms(told())).not.toContain("Left out");
    expect(terms(told(), told({ lacks_forgotten: true }))).toContain("Left out");
    expect(line([told({ lacks_forgotten: true })])).toContain("without forgotten people");
  });

  it("is as good as the worst answer of the panel", () => {
    const partial = told({ complete: false, shards: { asked: 16, answered: 14 }, took_ms: 9 });
    for (const several of [
      [partial, told()],
      [told(), partial],
    ]) {
      expect(line(several)).toBe("partial · 14 of 16 shards · 9 ms");
    }
  });
});

describe("what is behind it", () => {
  // Times in another year are shown with the year.
  beforeEach(() => void vi.useFakeTimers({ now: Date.parse("2026-01-02T12:00:00Z") }));
  afterEach(() => void vi.useRealTimers());

  const said = (...args: Parameters<typeof sentences>) =>
    sentences(...args).map(({ term, text }) => `${term}: ${text}`);

  it("says in words what was asked, counted, how exact and how fresh", () => {
    const asked = {
      agg: ["users", "count"],
      groupBy: ["feature"],
      step: "1h",
      filters: ["!feature:", "event:a|b"],
    };
    expect(said([told({ error: { users: 0.02 } }, asked)], "UTC", true)).toEqual([
      "Asked: Users and count of all events, where feature is set and event is a or b, by feature, per hour, from Thu 1 Jan, 00:00 to Fri 2 Jan, 00:00",
      "Counted: All 16 shards answered. Every acknowledged event of that time is in it, once.",
      "Exactness: Estimated: users ± 2.0 %. All else is exact.",
      "Freshness: Shows what was acknowledged until 2 ms before the answer. New events show at once.",
    ]);
  });

  it("calls nothing exact that was sampled", () => {
    const sampled =
      "Exactness: Only 10.0 % of the events were kept. Counts and sums are scaled up; users, people and sessions are not. Any figure may differ from that of all events.";
    expect(said([told({ sampled: 0.1 })], "UTC", false)[2]).toBe(sampled);
    expect(said([told({ sampled: 0.1, error: { p50: 0.01 } })], "UTC", false)[2]).toBe(
      `${sampled} On top of that: p50 ± 1.0 %.`,
    );
  });

  it("does not claim every event for a sample", () => {
    expect(said([told({ sampled: 0.1 })], "UTC", false)[1]).toBe(
      "Counted: All 16 shards answered. Every event of that time that sampling kept is in it, once.",
    );
  });

  it("keeps signs beside their numbers", () => {
    expect(unbroken("p95 ± 1.0 % or")).toBe("p95 ±\u00a01.0\u00a0% or");
  });

  it("says how archived files come back", () => {
    const [from, to] = ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"];
    const gap = told({ complete: false, archived: [{ from, to, restore: "aws", files: 1 }] });
    expect(line([gap])).toContain("partial · some is archived · ");
    expect(said([gap, gap], "UTC", false).slice(1, 4)).toEqual([
      "Counted: Files were archived, and what they hold is missing here.",
      expect.stringMatching(/^Archived: From .* To bring it back: aws$/),
      "Exactness: What was counted is exact.",
    ]);
  });

  it("says what is missing, and asks the same but once", () => {
    const partial = told({ complete: false, shards: { asked: 16, answered: 15 } });
    expect(said([partial, told()], "UTC", false).slice(1, 3)).toEqual([
      "Counted: 15 of 16 shards answered. What the other one has counted is missing here.",
      "Exactness: What was counted is exact.",
    ]);
  });
});
