import { afterEach, describe, expect, it, vi } from "vitest";
import { tallymesh as inBrowser } from "../src/browser.js";
import { tallymesh } from "../src/node.js";
import { answerOf } from "../src/read/answer.js";
import { pathOf } from "../src/read/query.js";

interface Events {
  signup_completed: { plan: "free" | "team" };
  logout: Record<never, never>;
  searched: { words?: number };
}

/** The events of all requests. */
function heard() {
  const events: Record<string, unknown>[] = [];
  vi.stubGlobal("fetch", async (_: string, init: RequestInit) => {
    events.push(
      ...String(init.body)
        .split("\n")
        .map((line) => JSON.parse(line)),
    );
    return Response.json({ count: 1, duplicates: 0, rejected: [] });
  });
  return events;
}
afterEach(() => vi.unstubAllGlobals());

describe("a client", () => {
  it("knows its events, and says so before anything runs", async () => {
    const events = heard();
    const tally = tallymesh<Events>({ url: "http://node", source: "api" });
    tally.identify("ada");
    tally.track("signup_completed", { plan: "team" });
    tally.track("logout");
    tally.track("searched", {}, { value: 3, user_id: "bob" });
    // @ts-expect-error: no such event
    tally.track("signup_complete", { plan: "team" });
    // @ts-expect-error: no such plan
    tally.track("signup_completed", { plan: "gold" });
    // @ts-expect-error: the plan is missing
    tally.track("signup_completed");
    expect(await tally.flush()).toBe(true);
    expect(events.slice(0, 3)).toMatchObject([
      { event: "signup_completed", user_id: "ada", source: "api", properties: { plan: "team" } },
      { event: "logout", user_id: "ada" },
      { event: "searched", user_id: "bob", value: 3 },
    ]);
    expect(new Set(events.map((event) => event.event_id)).size).toBe(6);
  });

  it("gives an event its id and its time also where they are undefined or empty", async () => {
    const events = heard();
    const tally = tallymesh({ url: "http://node" });
    tally.identify("ada");
    tally.track(
      "bought",
      {},
      { event_id: undefined, timestamp: undefined, user_id: undefined, value: 3 },
    );
    tally.track("bought", {}, { event_id: "", timestamp: "" });
    // @ts-expect-error: plain JavaScript passes what a database has
    tally.track("bought", {}, { event_id: null, timestamp: null });
    expect(await tally.flush()).toBe(true);
    const own = { event_id: expect.stringMatching(/./), timestamp: expect.any(Number) };
    expect(events).toMatchObject([{ ...own, user_id: "ada", value: 3 }, own, own]);
  });

  it("says what is known of a user before the events that count by it", async () => {
    const said = heard();
    const tally = tallymesh({ url: "http://node" });
    tally.identify("ada", { plan: "team", trial: null });
    tally.track("logout");
    tally.identify(null, { plan: "free" });
    expect(await tally.flush()).toBe(true);
    expect(said).toEqual([
      { user_id: "ada", timestamp: expect.any(Number), properties: { plan: "team", trial: null } },
      expect.objectContaining({ event: "logout", user_id: "ada" }),
    ]);
  });

  it("for browsers harms nobody where there is none", async () => {
    const events = heard();
    const tally = inBrowser({ url: "http://node/", pages: true });
    tally.track("rendered", { on: "a server" });
    expect(await tally.flush()).toBe(true);
    expect(events).toMatchObject([{ event: "rendered", source: "web" }]);
  });

  it("counts in an app that shows pages without storage", async () => {
    const events = heard();
    vi.stubGlobal("document", { hidden: false, referrer: "", addEventListener: () => {} });
    vi.stubGlobal("addEventListener", () => {});
    vi.stubGlobal("location", new URL("http://shop/"));
    vi.stubGlobal("localStorage", null);
    const tally = inBrowser({ url: "http://node" });
    tally.track("opened");
    expect(await tally.flush()).toBe(true);
    expect(events).toMatchObject([{ event: "opened", session_id: expect.any(String) }]);
  });
});

describe("a question", () => {
  it("is the same address however it is written", () => {
    expect(pathOf({ range: "1h", metric: "a b", tz: "UTC" })).toBe("query?metric=a+b&range=1h");
    expect(pathOf({ named: "signup_funnel", tz: "Europe/Berlin" })).toBe(
      "named/signup_funnel?tz=Europe%2FBerlin",
    );
  });

  it("is answered by numbers, or not at all", () => {
    const receipt = {
      complete: true,
      from: "",
      to: "",
      shards: { asked: 1, answered: 1 },
      error: {},
      sources: [],
      sampled: 1,
      other_share: 0,
    };
    const data = [{ time: "2026-01-01T00:00:00Z", values: { sessions: 1 } }];
    expect(answerOf({ data, receipt, now: { values: { sessions: 7 }, receipt } }).data).toEqual([
      { values: { sessions: 7 } },
      ...data,
    ]);
    for (const odd of [
      null,
      [],
      "<html>",
      { data },
      { data: [{ values: { count: "7" } }], receipt },
      { data: {}, receipt },
    ]) {
      expect(() => answerOf(odd)).toThrow("no answer of a node");
    }
  });
});
