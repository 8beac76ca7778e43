import { describe, expect, it } from "vitest";
import { Problem, Unreachable } from "../src/read/request.js";
import { asQuery, Together } from "../src/read/together.js";

const problem = { title: "no", status: 404, code: "unknown_metric" };

/** A node that answers in chunks and records its requests. */
function node(pieces: string[], type = "application/x-ndjson") {
  const asked: unknown[] = [];
  const together = new Together(async ({ body }) => {
    asked.push(JSON.parse(String(body)).queries);
    const stream = new ReadableStream<Uint8Array>({
      start(controller) {
        for (const piece of pieces) controller.enqueue(new TextEncoder().encode(piece));
        controller.close();
      },
    });
    return new Response(stream, { headers: { "content-type": type } });
  });
  return { asked, together };
}

describe("questions asked at once", () => {
  it("go in one request, and each hears of its own answer, in whatever order and pieces", async () => {
    const lines = `${JSON.stringify({ query: 1, answer: "b" })}\n${JSON.stringify({ query: 0, answer: "a" })}\n`;
    const { asked, together } = node([
      lines.slice(0, 9),
      lines.slice(9),
      `{"query":2,"problem":${JSON.stringify(problem)}}\n`,
    ]);
    const answers = await Promise.allSettled(
      ["a", "b", "c"].map((metric) => together.ask({ metric })),
    );
    expect(asked).toEqual([[{ metric: "a" }, { metric: "b" }, { metric: "c" }]]);
    expect(answers.slice(0, 2).map((one) => one.status === "fulfilled" && one.value)).toEqual([
      "a",
      "b",
    ]);
    expect(answers[2]).toMatchObject({ status: "rejected", reason: expect.any(Problem) });
  });

  it("fail by themselves when the node goes away between two answers", async () => {
    const { together } = node(['{"query":0,"answer":1}\n{"query":1,"ans']);
    const [first, second] = await Promise.allSettled([together.ask({}), together.ask({})]);
    expect([first, second]).toMatchObject([{ value: 1 }, { reason: expect.any(Unreachable) }]);
  });

  it("are understood by a node that knows no lines, and are more than one request has", async () => {
    const { asked, together } = node(
      [JSON.stringify({ results: Array.from({ length: 32 }, (_, i) => i) })],
      "application/json",
    );
    const answers = await Promise.all(Array.from({ length: 40 }, () => together.ask({})));
    expect([asked.length, answers[31], answers[32]]).toEqual([2, 31, 0]);
  });

  it("are spelt as the interface has them", () => {
    expect(asQuery("metric=a&filter=x%3A1&filter=y%3A2&agg=count,users")).toEqual({
      metric: "a",
      agg: "count,users",
      filter: ["x:1", "y:2"],
    });
    expect(asQuery("metric=a")).toEqual({ metric: "a" });
  });
});
