import { Problem, Reader } from "@tallymesh/client/read";
import { createElement } from "react";
import { renderToString } from "react-dom/server";
import { afterEach, beforeEach, expect, it, vi } from "vitest";
import { TallymeshProvider } from "../src/context.js";
import { type Live, useMetrics } from "../src/hooks.js";

beforeEach(() => void vi.useFakeTimers());
afterEach(() => void vi.useRealTimers());

function Sales({ seen }: { seen: Live[] }) {
  seen.push(useMetrics({ metric: "buy" }));
  return null;
}

it.each([
  ["a passing failure three times", 503, 1, 3],
  ["a lasting failure once", 503, 300_000, 1],
  ["a refused query once", 400, undefined, 1],
])("a hook tries %s", async (_, status, retry_after_ms, tries) => {
  const problem = new Problem({ title: "no", code: "any", status, retry_after_ms });
  const reader = new Reader();
  const ask = vi.spyOn(reader, "ask").mockRejectedValue(problem);
  const seen: Live[] = [];
  renderToString(createElement(TallymeshProvider, { reader }, createElement(Sales, { seen })));
  // Rendering to text runs no effects, so nothing has been asked yet.
  const failure = seen[0]?.refetch({ throwOnError: true }).catch((error) => error);
  await vi.runAllTimersAsync();
  expect(await failure).toBe(problem);
  expect(ask).toHaveBeenCalledTimes(tries);
});
