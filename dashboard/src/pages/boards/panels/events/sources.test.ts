import type { Answer, Row } from "@tallymesh/react";
import { describe, expect, it } from "vitest";
import type { Asked } from "../../../../api/dashboards";
import { groupSeries, totalSeries } from "../../../explore/question";
import { sourcesOf, sourcesOfSeries } from "./sources";
import { noteBehind, spanBehind, stepAt } from "./span";

const today = (time: string) => `2026-03-02T${time}:00.000Z`;
const yesterday = (time: string) => `2026-03-01T${time}:00.000Z`;
const values = { count: 1 };
const total = {
  data: ["09:00", "10:00", "11:00"].map(
    (time): Row => ({
      time: today(time),
      values,
      compare: time === "10:00" ? null : { time: yesterday(time), values },
    }),
  ),
  receipt: {
    shards: { asked: 1, answered: 1 },
    from: today("09:20"),
    to: today("11:40"),
    compared: { from: yesterday("09:20"), to: yesterday("11:40") },
  },
} as Answer;

function click(key: string, time?: string, asked: Partial<Asked> = {}, groups?: Row["group"][]) {
  const rows = [...(groups ?? []).map((group) => ({ group })), { rest: true }];
  const parts = { ...total, data: rows.map((row) => ({ ...row, time: today("10:00"), values })) };
  const { series } = groups
    ? groupSeries({}, parts, total)
    : totalSeries({ compare: "day" }, total);
  const sources = sourcesOfSeries({ metric: "buy", ...asked }, series, total, parts);
  const source = sources.find((one) => one.key === key);
  if (!source) throw new Error(`no events for ${key}`);
  const step = time ? { startMs: Date.parse(today(time)), stepMs: 3_600_000 } : undefined;
  const behind = { sources, step, read: total.receipt };
  return {
    span: spanBehind(behind, source, "UTC"),
    note: noteBehind(behind, source),
    filters: source.query.filters,
  };
}

describe("the events behind a click", () => {
  it("stay within the range that was counted", () => {
    expect(click("count", "09:00").span).toEqual({ from: today("09:20"), to: today("10:00") });
    expect(click("count").span).toEqual({ from: today("09:20"), to: today("11:40") });
  });

  it("are those of the compared period for its line", () => {
    expect(click("count-before", "11:00").span).toEqual({
      from: yesterday("11:00"),
      to: yesterday("11:40"),
    });
    expect(click("count-before", "10:00").span).toBeNull();
  });

  it("follow compared days that do not begin at midnight", () => {
    const [from, to] = ["2026-02-01T06:00:00.000Z", "2026-02-02T06:00:00.000Z"];
    const data = [{ time: today("00:00"), values, compare: { time: from, values } }];
    const comparedIn = { data, receipt: { ...total.receipt, compared: { from, to } } };
    const source = { key: "", label: "", query: { metric: "buy" }, comparedIn };
    const step = { startMs: Date.parse(today("00:00")), stepMs: 86_400_000 };
    expect(spanBehind({ sources: [source], step }, source, "UTC")).toEqual({ from, to });
  });

  it("are those that a step covers, where only days in UTC are left", () => {
    const covers = { from: "2026-02-02T00:00:00.000Z", to: "2026-02-03T00:00:00.000Z" };
    const time = "2026-02-01T18:15:00Z";
    const step = stepAt(Date.parse(time), 86_400_000, [{ time, values, covers }]);
    const source = { key: "", label: "", query: { metric: "buy" } };
    expect(spanBehind({ sources: [source], step }, source, "Asia/Kathmandu")).toEqual(covers);
    const read = { ...covers, other_share: 0.5 };
    expect(noteBehind({ sources: [source], read }, source)).toContain("budget");
  });

  it("begin with the range for a running total", () => {
    expect(click("count", "10:00", { running: "total" }).span).toEqual({
      from: today("09:20"),
      to: today("11:00"),
    });
  });

  it("leave out the drawn groups for Other", () => {
    const groups = [{ sku: "a|b" }, { sku: null }, { sku: "" }];
    expect(click("other", "10:00", {}, groups).filters).toEqual(['!sku:a\\|b||""']);
  });

  it("keep the escapes in the filters of a formula", () => {
    const term = "buy{user_id:auth0\\|123,plan:a\\,b,path:{id\\}}";
    const row = { values: { value: 2, [term]: 1 } };
    const [source] = sourcesOf("value", { metric: "", formula: `${term} * 2` }, row);
    expect(source?.query.filters).toEqual(["user_id:auth0\\|123", "plan:a\\,b", "path:{id}"]);
  });

  it("come with a note if the number is not their count", () => {
    expect(click("count", "10:00").note).toBe("");
    expect(click("count", "10:00", { running: 7 }).note).toContain("average of 7");
    expect(click("users", "10:00", { agg: "users" }).note).toContain("not their count");
    expect(click("other", "10:00", {}, [{ sku: "a", plan: "pro" }]).note).toContain("all groups");
  });
});

it("the list of Other says that it has the events that are drawn as __other__", () => {
  const note = (sku: string) => click("other", "10:00", {}, [{ sku }]).note;
  expect([note("a"), note("__other__")]).toEqual(["", expect.stringContaining("in this list")]);
});
