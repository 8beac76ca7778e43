// What panels show when some of their range is archived or no longer kept.

import type { MetricQuery, Receipt, Row } from "@tallymesh/react";
import { createElement, type FunctionComponent } from "react";
import { prerender } from "react-dom/static";
import { expect, it, vi } from "vitest";
import FunnelPanel from "../../journeys/FunnelPanel";
import { OverTime } from "./OverTime";
import { Ranked } from "./Ranked";
import { ShareOverTime } from "./ShareOverTime";

const node = vi.hoisted(() => ({ query: vi.fn(), funnel: vi.fn() }));
vi.mock("../../../api/journeys/funnel", () => ({
  HEAVY_MS: 0,
  PEOPLE_MIN: 0,
  useFunnel: node.funnel,
}));
vi.mock("../../../api/answers/useAnswer", () => ({
  useAnswer: (asked: MetricQuery) => ({ asked, data: node.query(asked) }),
  staleSince: () => null,
}));
vi.mock("../../../api/client/session", () => ({ isShown: () => true, isGuest: () => false }));
vi.mock("../../../search/useView", () => ({ useView: () => ({ view: {}, tz: "UTC" }) }));
vi.mock("@tanstack/react-router", () => ({ useMatches: () => true }));
vi.mock("../../../charts/Chart", () => ({
  Chart: ({ series }: { series: { label: string; values: unknown }[] }) =>
    series.map(({ label, values }) => `${label} ${JSON.stringify(values)}`).join(),
}));

const HOUR_MS = 3_600_000;
const at = (hour: number) => new Date(hour * HOUR_MS).toISOString();
const RANGE = { from: at(0), to: at(2) };
const EXPIRED = { complete: false, sources: ["raw"], kept_since: at(1) };
const EXPIRED_BEFORE = { ...EXPIRED, compared: { from: at(-2), to: at(0) }, kept_since: at(0) };
const ARCHIVED = { complete: false, archived: [{ ...RANGE, restore: "aws", files: 1 }] };
const BY_PLAN = { group_by: ["plan"] };
const PRO = { group: { plan: "pro" }, values: { count: 20 } };
const hours = (length: number) =>
  Array.from({ length }, (_, i) => ({ time: at(i), values: { count: 100 } }));

function answer(data: Row[], receipt: Partial<Receipt> = {}) {
  const usual = { complete: true, shards: { asked: 2, answered: 2 }, sources: ["cold"], error: {} };
  return { data, receipt: { ...RANGE, ...usual, watermark: at(2), ...receipt } };
}

/** Returns the text of a panel. */
async function shown(picture: FunctionComponent<never>, asked = {}, more = {}): Promise<string> {
  const props = { panel: { title: "Sales" }, asked: { metric: "buy", ...asked }, ...more };
  const { prelude } = await prerender(createElement(picture as FunctionComponent<object>, props));
  return (await new Response(prelude).text()).replace(/(<[^>]*>)+/g, " ");
}

it.each([
  ["expired", EXPIRED],
  ["archived", ARCHIVED],
])("a ring invents no shares from %s events", async (_, receipt) => {
  node.query.mockImplementation(({ groupBy }) =>
    groupBy ? answer([PRO], receipt) : answer(hours(1)),
  );
  const text = await shown(Ranked, BY_PLAN, { panel: { title: "Plans", picture: "ring" } });
  expect(text).toContain("pro 20");
  expect(text).not.toMatch(/Other|%/);
});

it("a group has a gap where its events have expired", async () => {
  node.query.mockImplementation(({ groupBy }) =>
    groupBy ? answer([{ ...PRO, time: at(1) }], EXPIRED) : answer(hours(2)),
  );
  expect(await shown(OverTime, BY_PLAN)).toContain("pro [null,20]");
});

it.each([
  ["Raw events", EXPIRED],
  ["Files were archived", ARCHIVED],
])("missing data does not pass for a quiet time: %s", async (reason, receipt) => {
  node.query.mockReturnValue(answer([], receipt));
  const text = await shown(Ranked, BY_PLAN);
  expect(text).toContain(`Data is missing for this time ${reason}`);
  expect(text).not.toContain("Shards are missing");
});

it.each([
  [true, "+100.0 %"],
  [false, "not compared"],
])("only complete periods are compared: %s", async (complete, text) => {
  const rows = hours(2).map((row) => ({ ...row, compare: { values: { count: 50 } } }));
  node.query.mockReturnValue(answer(rows, { complete }));
  expect(await shown(OverTime, { compare: "previous" })).toContain(text);
});

it("a funnel neither draws nor compares a time that is no longer kept", async () => {
  const series = [0, 1].map((hour) => ({ time: at(hour), people: [0, 0] }));
  const receipt = { ...answer([]).receipt, complete: false, kept_since: at(1) };
  node.query.mockReturnValue(answer(hours(2)));
  node.funnel.mockReturnValue({ data: { data: [{ steps: [], series }], receipt } });
  const text = await shown(FunnelPanel, { compare: "previous" }, { of: { metric: "look" } });
  expect(text).toContain("look [null,0]");
  expect(text).toContain("not compared");
});

it("a panel says so when hours stand in for expired minutes", async () => {
  node.query.mockReturnValue(answer(hours(300), { rounded: true }));
  const text = await shown(ShareOverTime, {}, { of: { metric: "*" } });
  expect(text).toMatch(/per hour.*Average of 15 steps.*range rounded/);
  expect(text).not.toContain("minute");
});

const RING = { panel: { title: "Plans", picture: "ring" } };

it("a ring is drawn although the compared period has expired", async () => {
  node.query.mockImplementation(({ groupBy, compare }) =>
    groupBy ? answer([PRO], compare ? EXPIRED : {}) : answer(hours(1)),
  );
  expect(await shown(Ranked, { ...BY_PLAN, compare: "year" }, RING)).toContain("Other 80");
});

it("the total of a ring sums the same property as its parts", async () => {
  const asked = { ...BY_PLAN, agg: ["sum(properties.amount)"] };
  node.query.mockImplementation(({ groupBy, agg }) =>
    answer([{ ...PRO, values: { sum: groupBy ? 20 : agg[0] === asked.agg[0] ? 100 : 0 } }]),
  );
  expect(await shown(Ranked, asked, RING)).toContain("Other 80");
});

it.each([
  ["only the compared period has expired", {}, true],
  ["the range has expired, too", { kept_since: at(1) }, false],
  ["no reason is given", { kept_since: undefined }, false],
  ["events were lost", { lost: RANGE }, false],
])("a ranking has shares only if its own range is whole: %s", async (_, more, hasShares) => {
  node.query.mockImplementation(({ groupBy }) =>
    groupBy ? answer([PRO], { ...EXPIRED_BEFORE, ...more }) : answer(hours(1)),
  );
  const text = await shown(Ranked, { ...BY_PLAN, compare: "previous" });
  expect(text.includes("20 %")).toBe(hasShares);
});

it("a share is drawn without the compared period if that has expired", async () => {
  const none = { ...PRO, time: at(0), values: { count: 0 } };
  const part = answer([none, { ...PRO, time: at(1) }], EXPIRED_BEFORE);
  node.query.mockImplementation(({ metric }) => (metric === "buy" ? part : answer(hours(2))));
  const text = await shown(ShareOverTime, { compare: "previous" }, { of: { metric: "*" } });
  expect(text).toMatch(/20 +of +200 +not compared/);
  expect(text.match(/\[.*?\]/g)).toEqual(["[0,0.2]"]);
});
