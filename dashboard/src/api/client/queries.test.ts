import { Problem } from "@tallymesh/react";
import { expect, it, vi } from "vitest";
import { queries } from "./queries";

it.each([
  ["a passing failure three times", 503, 1, 3],
  ["a lasting failure once", 503, 300_000, 1],
  ["a refused query once", 400, undefined, 1],
])("a page tries %s", async (name, status, retry_after_ms, tries) => {
  const problem = new Problem({ title: "no", code: "any", status, retry_after_ms });
  const queryFn = vi.fn().mockRejectedValue(problem);
  await expect(queries.fetchQuery({ queryKey: [name], queryFn, retryDelay: 0 })).rejects.toBe(
    problem,
  );
  expect(queryFn).toHaveBeenCalledTimes(tries);
});
