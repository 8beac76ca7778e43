import { expect, it } from "vitest";
import { Problem } from "../src/read/request.js";

it("only a pause of minutes makes a problem lasting", () => {
  const body = { title: "no", status: 503, code: "shard_unavailable" };
  const lasts = (ms?: number) => new Problem({ ...body, retry_after_ms: ms }).isLasting;
  expect([lasts(), lasts(5_000), lasts(300_000)]).toEqual([false, false, true]);
});
