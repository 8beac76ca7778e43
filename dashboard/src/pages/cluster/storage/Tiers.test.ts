import { createElement } from "react";
import { renderToStaticMarkup } from "react-dom/server";
import { expect, it } from "vitest";
import { Tiers } from "./Tiers";

it("each tier says what its oldest time is of", () => {
  const from = "2026-01-01T00:00:00Z";
  const tier = { bytes: 1, windows: 1, from, raw: { bytes: 1, events: 1, from } };
  const state = { shards: [{ tiers: { hot: tier, warm: tier, cold: tier } }] } as never;
  expect(renderToStaticMarkup(createElement(Tiers, { state, tz: "UTC" }))).toMatch(
    /block begins.*arrived.*file begins/,
  );
});
