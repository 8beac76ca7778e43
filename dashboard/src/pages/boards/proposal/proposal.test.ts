import { describe, expect, it } from "vitest";
import type { Dashboard } from "../../../api/dashboards";
import { sampleOf } from "./arrivals";
import { errorsOf, pairsOf } from "./eventRoles";
import { fromTemplate, proposed, TEMPLATES, type Template } from "./proposal";

const record = (properties: Record<string, unknown>, own = {}) =>
  ({ event: "e", timestamp: "", received: "", properties, ...own }) as never;

describe("what is proposed", () => {
  const titles = ({ panels }: Dashboard) => panels.map(({ title }) => title);

  it("is made of the events that there are", () => {
    const samples = [sampleOf("page_view", [record({ page: "/home" })])];
    const first = proposed({ names: ["page_view"], samples, metrics: [] });
    expect(titles(first)).toEqual(["Top pages", "Page view"]);
    expect(first.panels[0]?.query).toMatchObject({ metric: "page_view", group_by: ["page"] });
    const names = [
      "page_view",
      "signup_started",
      "signup_completed",
      "feature_used",
      "error_occurred",
    ];
    const people = [sampleOf("page_view", [record({}, { user_id: "u" })])];
    expect(titles(proposed({ names, samples: people, metrics: [] })).slice(0, 4)).toEqual([
      "Active users now",
      "Sign-up funnel",
      "Top features",
      "Error rate",
    ]);
    expect(proposed({ names: [], samples: [], metrics: [] }).panels).toEqual([]);
  });

  it("offers one product out of several as a choice", () => {
    const samples = [sampleOf("order", [record({ app: "a" }), record({ app: "b" })])];
    expect(proposed({ names: ["order"], samples, metrics: [] }).variables).toEqual([
      { label: "App", dimension: "app" },
    ]);
  });

  it("goes by the team's own names in a template, each panel with an id of its own", () => {
    const arrivals = {
      names: ["order placed", "checkout started", "checkout completed"],
      samples: [],
      metrics: [],
    };
    for (const template of Object.keys(TEMPLATES) as Template[]) {
      const { panels } = fromTemplate(template, arrivals);
      expect(new Set(panels.map(({ id }) => id)).size).toBe(panels.length);
    }
    const shop = fromTemplate("shop", arrivals);
    expect(shop.panels[0]?.query?.metric).toBe("order placed");
    expect(shop.panels[2]?.of?.filter).toEqual(["event:checkout started"]);
  });

  it("fills templates with the names that are sent", () => {
    const asked = (template: Template, at: number, ...names: string[]) => {
      const panel = fromTemplate(template, { names, samples: [], metrics: [] }).panels[at];
      return [panel?.query, panel?.of].map((part) => part?.filter?.[0]);
    };
    for (const [template, at, done, begun] of [
      ["shop", 2, "purchase", "checkout_started"],
      ["shop", 2, "Order Completed", "Checkout Started"],
      ["saas", 1, "sign_up_completed", "sign_up_started"],
      ["saas", 1, "Signed Up", "signup_started"],
      ["api", 1, "api_error", "api_request"],
    ] as const) {
      const names = [begun, "payment_failed", done];
      expect(asked(template, at, ...names)).toEqual([`event:${done}`, `event:${begun}`]);
    }
    const { panels } = fromTemplate("saas", {
      names: ["feature_clicked"],
      samples: [],
      metrics: [],
    });
    expect(panels[2]?.query).toMatchObject({ metric: "feature_clicked", group_by: ["feature"] });
  });

  it("knows what goes wrong and what is begun by their names", () => {
    expect(
      errorsOf(["error_occurred", "payment_failed", "terror", "$exception", "page_view"]),
    ).toEqual(["error_occurred", "payment_failed", "$exception"]);
    expect(
      pairsOf(["trip_started", "signup_started", "signup_completed", "trip_finished", "x_started"]),
    ).toMatchObject([{ what: "signup" }, { what: "trip", done: "trip_finished" }]);
  });
});
