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

it("the cache and shards that are left out are mentioned only if there are any", () => {
  const tier = { bytes: 1, windows: 1, raw: { bytes: 1, events: 1 } };
  const known = { tiers: { hot: tier, warm: tier, cold: tier } };
  const shown = (shards: unknown[], cached_bytes: number) => {
    const state = { shards, history_store: { place: "s3://bucket", cached_bytes } } as never;
    return renderToStaticMarkup(createElement(Tiers, { state, tz: "UTC" }));
  };
  expect(shown([known, known, { tiers: null }], 463 * 1024)).toMatch(
    /without 1 of 3 shards.*463 KiB cached on this node/,
  );
  expect(shown([known], 0)).not.toMatch(/without|cached/);
});
