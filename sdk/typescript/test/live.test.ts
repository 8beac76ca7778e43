import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import type { Answer, Row } from "../src/read/answer.js";
import { applyDelta, LiveFeed, type Stream } from "../src/read/live.js";
import { Reader } from "../src/read/reader.js";

const receipt = {
  complete: true,
  from: "2026-01-01T00:00:00Z",
  to: "2026-01-01T01:00:00Z",
  shards: { asked: 16, answered: 16 },
  watermark: null,
  freshness_ms: 1,
  error: {},
  sampled: 1,
  other_share: 0,
  sources: ["hot"],
  grain: "1m",
  cache_age_ms: null,
  took_ms: 1,
};
const answer = (data: Row[]): Answer => ({ data, cursor: null, receipt });
const row = (group: string, count: number | null): Row => ({
  group: { g: group },
  values: { count },
});
const at = (minute: number, count: number): Row => ({
  time: `2026-01-01T00:${String(minute).padStart(2, "0")}:00Z`,
  values: { count },
});

describe("a delta", () => {
  it("changes, adds and removes rows by time and group", () => {
    const before = answer([at(1, 10), at(2, 20)]);
    const after = applyDelta("query?metric=*&step=1m", before, {
      changed: [at(3, 30), at(2, 25)],
      removed: [{ time: "2026-01-01T00:01:00Z" }],
      receipt: { ...receipt, took_ms: 9 },
    });
    expect(after.data).toEqual([at(2, 25), at(3, 30)]);
    expect(after.receipt.took_ms).toBe(9);
    expect(before.data).toEqual([at(1, 10), at(2, 20)]);
  });

  it("keeps the order that was asked for, unknown values last", () => {
    const ranked = answer([row("a", 9), row("b", 5), row("c", 1)]);
    const delta = { changed: [row("c", 7), row("d", null)], removed: [] };
    const names = (query: string) => applyDelta(query, ranked, delta).data.map((r) => r.group?.g);
    expect(names("query?metric=*&agg=count&order=-value")).toEqual(["a", "c", "b", "d"]);
    expect(names("query?metric=*&agg=count&order=value")).toEqual(["b", "c", "a", "d"]);
  });

  it("tells groups apart whatever order their dimensions come in, and none from empty", () => {
    const both = (values: number): Row => ({
      group: { x: "1", y: null },
      values: { count: values },
    });
    const start = answer([both(1), { group: { x: "1", y: "" }, values: { count: 2 } }]);
    const after = applyDelta("query?metric=*", start, {
      changed: [{ group: { y: null, x: "1" }, values: { count: 5 } }],
      removed: [],
    });
    expect(after.data.map((r) => r.values.count).sort()).toEqual([2, 5]);
  });
});

class FakeStream implements Stream {
  readyState = 0;
  readonly #listeners = new Map<string, (event: MessageEvent) => void>();
  constructor(readonly url: string) {}
  addEventListener(type: string, listener: (event: MessageEvent) => void) {
    this.#listeners.set(type, listener);
  }
  close() {
    this.readyState = 2;
  }
  send(type: string, data?: unknown) {
    this.#listeners.get(type)?.({ data: JSON.stringify(data) } as MessageEvent);
  }
  get queries() {
    return new URL(this.url, "http://node").searchParams.getAll("query");
  }
}

describe("the stream of a tab", () => {
  let streams: FakeStream[] = [];
  const last = () => streams.at(-1) as FakeStream;
  const feed = () =>
    new LiveFeed((url) => {
      streams.push(new FakeStream(url));
      return last();
    });
  beforeEach(() => {
    vi.useFakeTimers();
    streams = [];
  });
  afterEach(() => {
    vi.useRealTimers();
    vi.unstubAllGlobals();
  });

  it("names a limit where the node would have none, which it refuses to watch", () => {
    const live = feed();
    live.watch("query?formula=a%2Fb", () => {});
    live.watch("query?formula=a%2Fb&limit=5", () => {});
    vi.advanceTimersByTime(1_000);
    expect(last().queries).toEqual([
      "formula=a%2Fb&limit=20000&partial=allow",
      "formula=a%2Fb&limit=5&partial=allow",
    ]);
  });

  it("is one for all questions, opened once when they have settled", () => {
    const live = feed();
    live.watch("query?metric=b", () => {});
    live.watch("query?metric=a", () => {});
    const stop = live.watch("query?metric=a", () => {});
    vi.advanceTimersByTime(1_000);
    expect(streams).toHaveLength(1);
    expect(last().queries).toEqual(["metric=a&partial=allow", "metric=b&partial=allow"]);
    stop();
    vi.advanceTimersByTime(1_000);
    expect(streams).toHaveLength(1);
    live.watch("query?metric=c", () => {});
    vi.advanceTimersByTime(1_000);
    expect(streams).toHaveLength(2);
    expect(streams[0]?.readyState).toBe(2);
  });

  it("hands out snapshots and merged deltas, and knows which answers are kept up to date", () => {
    const live = feed();
    const seen: Answer[] = [];
    live.watch("query?metric=a", (a) => seen.push(a));
    vi.advanceTimersByTime(1_000);
    expect(live.isLive("query?metric=a")).toBe(false);
    last().send("snapshot", { query: 0, answer: answer([at(1, 1)]) });
    expect(live.isLive("query?metric=a")).toBe(true);
    last().send("delta", { query: 0, changed: [at(1, 2)], removed: [] });
    expect(seen.map((a) => a.data[0]?.values.count)).toEqual([1, 2]);
  });

  it("tells who comes later what it knows, which is newer than what the node kept", async () => {
    vi.stubGlobal("fetch", async () => Response.json(answer([at(1, 1)])));
    vi.stubGlobal(
      "EventSource",
      class extends FakeStream {
        constructor(url: string) {
          super(url);
          streams.push(this);
        }
      },
    );
    const reader = new Reader({ url: "http://node" });
    const seen: unknown[] = [];
    const watch = () =>
      reader.watch({ metric: "a" }, ({ data }) => seen.push(data[0]?.values.count));
    watch();
    await vi.advanceTimersByTimeAsync(1_000);
    last().send("snapshot", { query: 0, answer: answer([at(1, 2)]) });
    watch();
    await vi.advanceTimersByTimeAsync(1_000);
    expect(seen).toEqual([1, 2, 2]);
  });

  it("is not live while it connects again, and goes on from what was known", () => {
    const live = feed();
    const seen: Answer[] = [];
    live.watch("query?metric=a", (a) => seen.push(a));
    vi.advanceTimersByTime(1_000);
    last().send("snapshot", { query: 0, answer: answer([at(1, 1)]) });
    last().send("error");
    expect(live.isLive("query?metric=a")).toBe(false);
    last().send("open");
    expect(live.isLive("query?metric=a")).toBe(true);
    last().send("delta", { query: 0, changed: [at(2, 5)], removed: [] });
    expect(seen.at(-1)?.data).toEqual([at(1, 1), at(2, 5)]);
  });

  it("is not live for a question that the node cannot answer for now, until it can", () => {
    const live = feed();
    live.watch("query?metric=a", () => {});
    live.watch("query?metric=b", () => {});
    vi.advanceTimersByTime(1_000);
    for (const query of [0, 1]) last().send("snapshot", { query, answer: answer([at(1, 1)]) });
    last().send("problem", { query: 1, problem: { status: 503 } });
    expect([live.isLive("query?metric=a"), live.isLive("query?metric=b")]).toEqual([true, false]);
    const heldMs = Date.now();
    vi.advanceTimersByTime(60_000);
    last().send("heartbeat");
    expect(["a", "b", "c"].map((name) => live.freshMs(`query?metric=${name}`))).toEqual([
      heldMs + 60_000,
      heldMs,
      0,
    ]);
    last().send("delta", { query: 1, changed: [at(1, 2)], removed: [] });
    expect(live.isLive("query?metric=b")).toBe(true);
  });

  it("is not live for a question that it has no room for any more", () => {
    const live = feed();
    const paths = Array.from({ length: 64 }, (_, i) => `query?metric=m${i + 10}`);
    for (const path of paths) live.watch(path, () => {});
    vi.advanceTimersByTime(1_000);
    for (const query of paths.keys())
      last().send("snapshot", { query, answer: answer([at(1, 1)]) });
    live.watch("query?metric=a", () => {});
    vi.advanceTimersByTime(1_000);
    last().send("open");
    expect([live.isLive("query?metric=m10"), live.isLive("query?metric=m73")]).toEqual([
      true,
      false,
    ]);
  });

  it("gets a shorter URL when a long one is refused, and the reader polls the rest", async () => {
    let count = 1;
    vi.stubGlobal("fetch", async () => Response.json(answer([at(1, count)])));
    vi.stubGlobal(
      "EventSource",
      class extends FakeStream {
        constructor(url: string) {
          super(url);
          streams.push(this);
        }
      },
    );
    const reader = new Reader({ url: "http://node" });
    const seen: Record<string, unknown> = {};
    const stops = ["a", "b"].map((name) =>
      reader.watch({ metric: name.repeat(4_500) }, ({ data }) => {
        seen[name] = data[0]?.values.count;
      }),
    );
    await vi.advanceTimersByTimeAsync(1_000);
    expect(last().queries).toHaveLength(2);
    last().readyState = 2;
    last().send("error");
    count = 2;
    await vi.advanceTimersByTimeAsync(6_000);
    expect(last().queries).toHaveLength(1);
    last().send("snapshot", { query: 0, answer: answer([at(1, 1)]) });
    await vi.advanceTimersByTimeAsync(5_000);
    expect(seen).toEqual({ a: 1, b: 2 });
    for (const stop of stops) stop();
    await vi.advanceTimersByTimeAsync(1_000);
    expect(vi.getTimerCount()).toBe(0);
  });

  it("tells a watcher that its key has expired", async () => {
    let response = () => Response.json(answer([at(1, 1)]));
    vi.stubGlobal("fetch", async () => response());
    vi.stubGlobal("EventSource", FakeStream);
    const problems: unknown[] = [];
    const stop = new Reader({ url: "http://node" }).watch(
      { metric: "a" },
      () => {},
      (problem) => problems.push(problem),
    );
    await vi.advanceTimersByTimeAsync(1_000);
    const expired = { title: "no", code: "unauthorized", status: 401 };
    response = () => Response.json(expired, { status: 401 });
    await vi.advanceTimersByTimeAsync(60_000);
    expect(problems).toMatchObject([{ body: expired }]);
    stop();
  });

  it("tries again later and later when it is refused", () => {
    const live = feed();
    live.watch("query?metric=a", () => {});
    vi.advanceTimersByTime(1_000);
    for (const [waitMs, opened] of [
      [4_900, 1],
      [200, 2],
      [9_900, 2],
      [200, 3],
    ] as const) {
      if (last().readyState !== 2) {
        last().readyState = 2;
        last().send("error");
      }
      vi.advanceTimersByTime(waitMs);
      expect(streams).toHaveLength(opened);
    }
  });

  it("asks for a fresh stream when it cannot follow", () => {
    const live = feed();
    live.watch("query?metric=a", () => {});
    vi.advanceTimersByTime(1_000);
    last().send("delta", { query: 0, changed: [at(1, 2)], removed: [] });
    expect(last().readyState).toBe(2);
    vi.advanceTimersByTime(6_000);
    expect(streams).toHaveLength(2);
  });

  it("is closed in a tab that nobody looks at", () => {
    const live = feed();
    live.watch("query?metric=a", () => {});
    vi.advanceTimersByTime(1_000);
    live.setPaused(true);
    expect(last().readyState).toBe(2);
    live.setPaused(false);
    vi.advanceTimersByTime(1_000);
    expect(streams).toHaveLength(2);
  });
});
