import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { CLOSED, KeyedStream, OPEN, parsed } from "../src/read/stream.js";

describe("an event", () => {
  it("has its fields, whatever stands around them", () => {
    expect(parsed("event: delta\nid: 7\ndata: a\ndata:b: c")).toMatchObject({
      type: "delta",
      id: "7",
      data: "a\nb: c",
    });
    expect(parsed("retry: 1500")).toMatchObject({ retryMs: 1_500, data: "" });
    expect(parsed(": a comment")).toBeNull();
  });
});

describe("a stream with a key", () => {
  beforeEach(() => void vi.useFakeTimers());
  afterEach(() => void vi.useRealTimers());

  const body = (...parts: string[]) =>
    new Response(
      new ReadableStream({
        start(to) {
          for (const part of parts) to.enqueue(new TextEncoder().encode(part));
          to.close();
        },
      }),
    );

  it("sends it in a header, hears events in pieces, and goes on where it broke off", async () => {
    const asked: Record<string, string>[] = [];
    const answers = [
      body("retry: 10\n\nevent: snap", "shot\nid: a1\ndata: é\n\n"),
      new Response(null, { status: 401 }),
    ];
    const ask = vi.fn(async (_: unknown, init?: RequestInit) => {
      asked.push(init?.headers as Record<string, string>);
      return answers.shift() as Response;
    });
    const stream = new KeyedStream(
      "/v1/live",
      { authorization: "Bearer k" },
      ask as unknown as typeof fetch,
    );
    const heard: string[] = [];
    stream.addEventListener("open", () => heard.push(`open ${stream.readyState === OPEN}`));
    stream.addEventListener("snapshot", (event) =>
      heard.push(`${event.data} ${event.lastEventId}`),
    );
    stream.addEventListener("error", () => heard.push("error"));
    await vi.advanceTimersByTimeAsync(9);
    expect(heard).toEqual(["open true", "é a1", "error"]);
    await vi.advanceTimersByTimeAsync(1);
    expect(asked.map((headers) => [headers.authorization, headers["last-event-id"]])).toEqual([
      ["Bearer k", undefined],
      ["Bearer k", "a1"],
    ]);
    expect([stream.readyState, heard.at(-1)]).toEqual([CLOSED, "error"]);
  });
});
