import { afterEach, beforeEach, describe, expect, it, vi } from "vitest";
import { type Outbox, outbox, type Place, type Sending } from "../src/outbox.js";

/** Counts each id once, as a node does. */
class Node {
  readonly counted = new Set<string>();
  readonly requests: { url: string; ids: string[]; keepalive: boolean }[] = [];
  /**
   * The outcomes of the next requests; later ones succeed. `lost`: counted, but the response is
   * lost.
   */
  fates: (number | "gone" | "lost" | "page" | Response)[] = [];

  readonly fetch = async (url: string, init: RequestInit): Promise<Response> => {
    const ids = String(init.body)
      .split("\n")
      .map((line) => JSON.parse(line).event_id as string);
    this.requests.push({ url, ids, keepalive: init.keepalive ?? false });
    const fate = this.fates.shift() ?? 200;
    if (fate === "gone") throw new TypeError("Failed to fetch");
    if (fate === "page") return new Response("<title>Please log in</title>");
    if (fate instanceof Response) return fate;
    if (fate !== 200 && fate !== "lost")
      return Response.json({ title: "no", status: fate }, { status: fate });
    const fresh = new Set(ids.filter((id) => !this.counted.has(id)));
    for (const id of fresh) this.counted.add(id);
    if (fate === "lost") throw new TypeError("Failed to fetch");
    return Response.json({
      status: "accepted",
      count: fresh.size,
      duplicates: ids.length - fresh.size,
      rejected: [],
    });
  };
}

function memory(): Place & { kept: Map<string, string> } {
  const kept = new Map<string, string>();
  return {
    kept,
    keys: () => [...kept.keys()],
    get: (key) => kept.get(key),
    set: (key, value) => kept.set(key, value),
    remove: (key) => kept.delete(key),
  };
}

let node: Node;
let lost: [number, string][];
const open = (place: Place, more: Partial<Sending> = {}): Outbox =>
  outbox({
    place,
    url: "http://node/v1/events?key=k",
    batchBytes: 1_000,
    queueChars: 100_000,
    onLost: (events, why) => lost.push([events, why]),
    ...more,
  });
/** A browser tab. Once closed, it receives no responses and does nothing more. */
function tab(place: Place): Outbox & { close(): void } {
  let isOpen = true;
  const box = open({
    keys: () => (isOpen ? place.keys() : []),
    get: (key) => (isOpen ? place.get(key) : undefined),
    set: (key, value) => {
      if (isOpen) place.set(key, value);
    },
    remove: (key) => {
      if (isOpen) place.remove(key);
    },
  });
  const close = () => {
    box.leave();
    isOpen = false;
  };
  return { ...box, close };
}
const event = (id: number, text = "") => ({ event: "a", event_id: `e${id}`, text });
const all = (count: number) => Array.from({ length: count }, (_, i) => `e${i}`);

beforeEach(() => {
  vi.useFakeTimers({ now: Date.UTC(2026, 0, 1) });
  node = new Node();
  lost = [];
  vi.stubGlobal("fetch", node.fetch);
  vi.spyOn(Math, "random").mockReturnValue(0.5);
});
afterEach(() => {
  vi.useRealTimers();
  vi.unstubAllGlobals();
  vi.restoreAllMocks();
});

describe("events on their way", () => {
  it("go together, with the time by this machine's clock, and nothing is left behind", async () => {
    const place = memory();
    const box = open(place);
    for (let i = 0; i < 3; i++) box.add(event(i));
    expect(node.requests).toHaveLength(0);
    await vi.advanceTimersByTimeAsync(1_000);
    expect(node.requests).toEqual([
      { url: `http://node/v1/events?key=k&sent_at=${Date.now()}`, ids: all(3), keepalive: false },
    ]);
    expect([place.kept.size, box.waiting(), vi.getTimerCount()]).toEqual([0, 0, 0]);
  });

  it("are cut into batches before one is too large, in bytes and not in characters", async () => {
    const box = open(memory());
    for (let i = 0; i < 8; i++) box.add(event(i, "é".repeat(150)));
    await box.flush();
    expect(node.requests.map((r) => r.ids.length)).toEqual([2, 2, 2, 2]);
  });

  it.each(["gone", "lost", "page", 500, 503, 429, 401, 404, 400] as const)(
    "are sent again with the same ids after %s",
    async (fate) => {
      const place = memory();
      const box = open(place);
      node.fates = [fate, fate];
      box.add(event(0));
      await vi.advanceTimersByTimeAsync(10_000);
      expect(node.requests.map((r) => r.ids)).toEqual([["e0"], ["e0"], ["e0"]]);
      expect([...node.counted]).toEqual(["e0"]);
      expect([place.kept.size, vi.getTimerCount()]).toEqual([0, 0]);
    },
  );

  it("wait as long as the server asks, in its own words or in a proxy's", async () => {
    for (const answer of [
      Response.json(
        { title: "busy", status: 503, code: "overloaded", retry_after_ms: 40_000 },
        { status: 503 },
      ),
      new Response("busy", { status: 429, headers: { "retry-after": "40" } }),
    ]) {
      node.requests.length = 0;
      const box = open(memory());
      node.fates = [answer];
      box.add(event(0));
      await vi.advanceTimersByTimeAsync(40_500);
      box.add(event(1));
      await vi.advanceTimersByTimeAsync(5_000);
      expect(node.requests).toHaveLength(1);
      await vi.advanceTimersByTimeAsync(20_000);
      expect(node.requests.flatMap((r) => r.ids)).toEqual(["e0", "e0", "e1"]);
    }
  });

  it("do not suffer from one that spoils the batch", async () => {
    const box = open(memory());
    vi.stubGlobal("fetch", async (url: string, init: RequestInit) =>
      String(init.body).includes('"e2"')
        ? Response.json({ code: "bad_json", detail: "odd" }, { status: 400 })
        : node.fetch(url, init),
    );
    for (let i = 0; i < 5; i++) box.add(event(i));
    expect(await box.flush()).toBe(false);
    expect([...node.counted].sort()).toEqual(["e0", "e1", "e3", "e4"]);
    expect(lost).toEqual([[1, "odd"]]);
  });

  it("that are rejected fail every flush under way, and no later one", async () => {
    const box = open(memory());
    node.fates = [Response.json({ count: 0, rejected: [{ index: 0, code: "bad_field" }] })];
    box.add(event(0));
    expect(await Promise.all([box.flush(), box.flush()])).toEqual([false, false]);
    box.add(event(1));
    expect(await box.flush()).toBe(true);
  });

  it("do not wait for a batch that something in between refuses for ever", async () => {
    const box = open(memory(), { batchBytes: 1 });
    vi.stubGlobal("fetch", async (url: string, init: RequestInit) =>
      String(init.body).includes('"e0"')
        ? new Response("blocked", { status: 403 })
        : node.fetch(url, init),
    );
    for (let i = 0; i < 3; i++) box.add(event(i));
    await vi.advanceTimersByTimeAsync(10_000);
    expect([[...node.counted], box.waiting()]).toEqual([["e1", "e2"], 1]);
  });

  it("that cannot be written as JSON are told and hurt nobody", async () => {
    const box = open(memory());
    const round: { self?: unknown } = {};
    round.self = round;
    box.add(round);
    box.add({ n: 1n });
    box.add(event(0));
    await box.flush();
    expect([lost.length, node.counted.size]).toEqual([2, 1]);
  });

  it("have a limit while no node answers: the oldest go, and are told", async () => {
    const place = memory();
    const box = open(place, { queueChars: 5_000 });
    node.fates = Array(1_000).fill("gone");
    for (let i = 0; i < 200; i++) box.add(event(i, "x".repeat(50)));
    await vi.advanceTimersByTimeAsync(2_000);
    const chars = [...place.kept.values()].reduce((sum, value) => sum + value.length, 0);
    expect(chars).toBeLessThanOrEqual(5_000);
    node.fates = [];
    expect([await box.flush(), box.waiting()]).toEqual([false, 0]);
    const gone = lost.reduce((sum, [events]) => sum + events, 0);
    expect(gone).toBeGreaterThan(100);
    expect([...node.counted]).toEqual(all(200).slice(gone));
  });
});

describe("what is said of a user", () => {
  it("goes by itself, before the events that come after it", async () => {
    const answers: unknown[] = [];
    const box = open(memory(), { onAnswer: (answer) => answers.push(answer) });
    box.add(event(0));
    box.add({ event_id: "ada" }, true);
    box.add(event(1));
    await vi.advanceTimersByTimeAsync(1_000);
    expect(node.requests.map((r) => [r.url.replace(/.sent_at=.*/, ""), r.ids])).toEqual([
      ["http://node/v1/events?key=k", ["e0"]],
      ["http://node/v1/profiles?key=k", ["ada"]],
      ["http://node/v1/events?key=k", ["e1"]],
    ]);
    expect(answers).toHaveLength(2);
  });

  it("keeps its place through a brief outage, but not through a long one", async () => {
    const box = open(memory());
    node.fates = [503, Response.json({ retry_after_ms: 1_000 }, { status: 429 })];
    box.add({ event_id: "ada" }, true);
    box.add(event(0));
    await vi.advanceTimersByTimeAsync(10_000);
    expect([...node.counted]).toEqual(["ada", "e0"]);

    vi.stubGlobal("fetch", async (url: string, init: RequestInit) =>
      url.includes("profiles") ? new Response("", { status: 503 }) : node.fetch(url, init),
    );
    for (let i = 1; i < 10; i++) {
      box.add({ event_id: "bob" }, true);
      box.add(event(i));
    }
    await vi.advanceTimersByTimeAsync(90_000);
    expect([...node.counted]).toEqual(["ada", ...all(10)]);
  });

  it.each([404, 403, "page"] as const)(
    "holds up no event after %s, and goes again",
    async (fate) => {
      const place = memory();
      const box = open(place);
      node.fates = [fate];
      box.add({ event_id: "ada" }, true);
      box.add(event(0));
      await vi.advanceTimersByTimeAsync(1_000);
      expect([...node.counted]).toEqual(["e0"]);
      await vi.advanceTimersByTimeAsync(30_000);
      expect([...node.counted]).toEqual(["e0", "ada"]);
      expect([place.kept.size, vi.getTimerCount()]).toEqual([0, 0]);
    },
  );
});

describe("a page that goes", () => {
  it("sends what waits and what has no answer yet, in a way that outlives it", async () => {
    const place = memory();
    const box = open(place);
    vi.stubGlobal("fetch", (url: string, init: RequestInit) => {
      const answer = node.fetch(url, init);
      return init.keepalive ? answer : new Promise(() => {});
    });
    box.add(event(0));
    await vi.advanceTimersByTimeAsync(1_000);
    box.add(event(1));
    box.leave();
    // Browsers signal twice that a page is closing.
    box.leave();
    expect(node.requests.map((r) => [r.ids[0], r.keepalive])).toEqual([
      ["e0", false],
      ["e0", true],
      ["e1", true],
    ]);
    await vi.advanceTimersByTimeAsync(0);
    expect(place.kept.size).toBe(0);
  });

  it("sends at once what others say when they hear of it, and goes on as before if it stays", async () => {
    const box = open(memory());
    box.leave();
    box.add(event(0));
    expect(node.requests.map((r) => [r.ids, r.keepalive])).toEqual([[["e0"], true]]);
    await vi.advanceTimersByTimeAsync(1_500);
    box.add(event(1));
    expect(node.requests).toHaveLength(1);
    await vi.advanceTimersByTimeAsync(1_000);
    expect(node.requests.map((r) => r.keepalive)).toEqual([true, false]);
  });

  it("leaves what was not answered to the next, which sends it when nobody else does", async () => {
    const place = memory();
    const first = tab(place);
    vi.stubGlobal("fetch", () => new Promise(() => {}));
    first.add(event(0));
    first.close();
    vi.stubGlobal("fetch", node.fetch);
    const second = open(place);
    await second.resume();
    expect(node.requests).toHaveLength(0);
    await vi.advanceTimersByTimeAsync(6_000);
    expect(node.requests.map((r) => r.ids)).toEqual([["e0"]]);
    expect(place.kept.size).toBe(0);
  });

  it("uses a beacon where a request cannot outlive it, and does not take it for an answer", async () => {
    const place = memory();
    const beacon = vi.fn((_: string, __: string) => true);
    vi.stubGlobal("Request", class {});
    vi.stubGlobal("navigator", { sendBeacon: beacon });
    const box = open(place);
    box.add(event(0));
    box.leave();
    expect(beacon.mock.calls[0]?.[1]).toContain('"e0"');
    expect(place.kept.size).toBe(1);
  });
});

describe("what waited long", () => {
  const DAY_MS = 86_400_000;
  const waitsFor = async (ms: number, isOnline: boolean) => {
    vi.stubGlobal("navigator", { onLine: isOnline });
    const place = memory();
    const closed = tab(place);
    node.fates = ["gone"];
    closed.add(event(0));
    closed.close();
    await vi.advanceTimersByTimeAsync(0);
    vi.setSystemTime(Date.now() + ms);
    vi.stubGlobal("navigator", { onLine: true });
    await open(place).resume();
    return [node.counted.size, lost.length, place.kept.size];
  };

  it("is sent as long as nodes remember its ids, and then given up: it may have been counted", async () => {
    expect(await waitsFor(DAY_MS * 0.9, true)).toEqual([1, 0, 0]);
    node.counted.clear();
    expect(await waitsFor(DAY_MS, true)).toEqual([0, 1, 0]);
  });

  it("is kept for days when it cannot have left the machine", async () => {
    expect(await waitsFor(6 * DAY_MS, false)).toEqual([1, 0, 0]);
    node.counted.clear();
    expect(await waitsFor(8 * DAY_MS, false)).toEqual([0, 1, 0]);
  });
});

describe("tabs that share what waits", () => {
  it("do not all send it", async () => {
    const place = memory();
    node.fates = Array(20).fill("gone");
    const tabs = Array.from({ length: 10 }, () => open(place));
    for (const [i, tab] of tabs.entries()) tab.add(event(i));
    await vi.advanceTimersByTimeAsync(3_000);
    node.fates = [];
    node.requests.length = 0;
    await vi.advanceTimersByTimeAsync(120_000);
    expect([...node.counted].sort()).toEqual(all(10));
    expect(node.requests.length).toBeLessThan(15);
  });

  it("send in parts to the node, and with the key, that they were for", async () => {
    const place = memory();
    const first = tab(place);
    vi.stubGlobal("fetch", () => new Promise(() => {}));
    for (let i = 0; i < 2; i++) first.add(event(i));
    first.close();
    vi.stubGlobal("fetch", async (url: string, init: RequestInit) =>
      String(init.body).includes("\n") ? Response.json({}, { status: 413 }) : node.fetch(url, init),
    );
    open(place, { url: "http://other/v1/events?key=o" }).look();
    await vi.advanceTimersByTimeAsync(10_000);
    expect(node.requests.map(({ url, ids }) => [url.split("&")[0], ids])).toEqual([
      ["http://node/v1/events?key=k", ["e0"]],
      ["http://node/v1/events?key=k", ["e1"]],
    ]);
  });

  /** Any order of events, failures, closed tabs and time. */
  it.each(Array.from({ length: 40 }, (_, seed) => seed))(
    "lose nothing, whatever happens (%i)",
    async (seed) => {
      let state = seed * 2_654_435_761 + 1;
      const random = (below: number) => {
        // xorshift32
        state ^= state << 13;
        state ^= state >>> 17;
        state ^= state << 5;
        return (state >>> 0) % below;
      };
      vi.spyOn(Math, "random").mockImplementation(() => random(1_000_000) / 1_000_000);
      const place = memory();
      let tabs = [tab(place)];
      let sent = 0;
      for (let step = 0; step < 150; step++) {
        const one = tabs[random(tabs.length)] ?? tab(place);
        const what = random(10);
        if (what < 5) one.add(event(sent++));
        else if (what === 5) tabs.push(tab(place));
        else if (what === 6 && tabs.length > 1) {
          one.close();
          tabs = tabs.filter((other) => other !== one);
        } else if (what === 7) {
          const fates = ["gone", "lost", "page", 503, 429] as const;
          node.fates.push(fates[random(fates.length)] ?? "gone");
        } else await vi.advanceTimersByTimeAsync(random(4_000));
      }
      node.fates = [];
      await vi.advanceTimersByTimeAsync(300_000);
      expect([...node.counted].sort()).toEqual(all(sent).sort());
      expect([lost, place.kept.size]).toEqual([[], 0]);
    },
  );
});
