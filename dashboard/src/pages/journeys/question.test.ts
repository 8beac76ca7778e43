import { describe, expect, it } from "vitest";
import { eventIn, filtersIn, isPlain, stepOf } from "../../api/journeys/steps";
import {
  covered,
  earlierQuery,
  funnelQuery,
  journeySchema,
  pathsQuery,
  proposedSteps,
  retentionQuery,
  spokenTime,
} from "./question";
import { hasFew, rowNames } from "./wording";

describe("the page of journeys", () => {
  it("proposes what people begin and end, behind the page that they see", () => {
    expect(proposedSteps(["click", "page_view", "signup_started", "signup_completed"])).toEqual([
      "page_view",
      "signup_started",
      "signup_completed",
    ]);
    expect(proposedSteps(["a", "b", "c"])).toEqual(["a", "b"]);
    expect(proposedSteps([])).toEqual([]);
  });

  it("writes names so that the node reads them", () => {
    expect(stepOf("a,b|c{d}", ["page:/x}"])).toBe("a\\,b\\|c\\{d\\}{page:/x\\}}");
    expect(eventIn(stepOf("a,b"))).toBe("a,b");
    expect(eventIn("page_view{page:/x}")).toBe("page_view");
  });

  it("reads back the steps that it wrote", () => {
    for (const event of ["br{x}", "a\\", 'a|b,"c"']) {
      for (const filters of [[], ["page:/a\\,b|/c", "!id~=^x{2}$", "path:c\\\\"]]) {
        const step = stepOf(event, filters);
        expect([eventIn(step), filtersIn(step), isPlain(step)]).toEqual([event, filters, true]);
      }
    }
    expect(isPlain("a{x:1}|b")).toBe(false);
  });

  it("names rows by their events, but in any order by their number", () => {
    const steps = ["a{page:/x}", "br\\{x\\}", "c|d"];
    expect(rowNames(funnelQuery(steps, {}, "UTC"))).toEqual(["a (page is /x)", "br{x}", "c|d"]);
    expect(rowNames(funnelQuery(steps, { order: "any" }, "UTC"))).toEqual([
      "Any step",
      "Any 2 steps",
      "All 3 steps",
    ]);
  });

  it("asks with exclusions, the event of a return and the property of paths", () => {
    const read = (query: string, name: string) => new URLSearchParams(query).get(name);
    const exclude = ["x,y", "z"];
    expect(read(funnelQuery(["a", "b"], { exclude }, "UTC"), "exclude")).toBe("x\\,y,z");
    expect(read(funnelQuery(["a", "b"], { exclude, order: "any" }, "UTC"), "exclude")).toBeNull();
    expect(read(retentionQuery("a", { return: "b|c" }, "UTC"), "return")).toBe("b\\|c");
    expect(read(pathsQuery({ by: "page" }, "UTC"), "by")).toBe("page");
  });

  it("believes no change of a few people, however many still have time", () => {
    const group = (people: number, open: number) =>
      ({
        steps: [
          { people, open: 0 },
          { people: 0, open },
        ],
      }) as never;
    expect([group(4, 0), group(500, 490), group(500, 100)].map(hasFew)).toEqual([
      true,
      true,
      false,
    ]);
  });

  it("asks within what the page shows", () => {
    const journey = journeySchema.parse({
      steps: ["a", "b"],
      window: "1h",
      filter: ["source:web"],
      by: "plan",
      order: "x",
    });
    const params = new URLSearchParams(funnelQuery(["a", "b"], journey, "Europe/Berlin"));
    expect(Object.fromEntries(params)).toEqual({
      steps: "a,b",
      range: "24h",
      tz: "Europe/Berlin",
      filter: "source:web",
      window: "1h",
      group_by: "plan",
      top: "8",
    });
    const receipt = { from: "2026-01-02T00:00:00Z", to: "2026-01-03T00:00:00Z" } as never;
    const from = (compare: string) => {
      const earlier = new URLSearchParams(earlierQuery(params.toString(), compare, receipt));
      expect([earlier.get("range"), earlier.get("steps")]).toEqual([null, "a,b"]);
      return earlier.get("from")?.slice(0, 10);
    };
    expect(["previous", "week", "month", "year", "2025-03-01"].map(from)).toEqual([
      "2026-01-01",
      "2025-12-26",
      "2025-12-02",
      "2025-01-02",
      "2025-03-01",
    ]);
    expect(["28d", "2w", "3mo"].map(from)).toEqual(["2025-12-05", "2025-12-19", "2025-10-02"]);
    expect(from("2025-99-01"), "no date").toBe("2026-01-01");
  });

  it("says how long it takes", () => {
    expect([41, 150, 7_200, 172_800, null].map(spokenTime)).toEqual([
      "41 s",
      "2.5 min",
      "2 hours",
      "2 days",
      null,
    ]);
  });
});

it("an incomplete answer without a known cause does not claim that events are missing", () => {
  const receipt = {
    complete: false,
    from: "2026-01-01T00:00:00Z",
    shards: { asked: 2, answered: 2 },
    kept_since: null,
    sampled: 1,
  };
  expect(covered(receipt as never, "UTC").text).toContain("may be missing or sampled");
});
