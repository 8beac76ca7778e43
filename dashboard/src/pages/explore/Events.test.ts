import { QueryClient, QueryClientProvider } from "@tanstack/react-query";
import { createElement } from "react";
import { renderToStaticMarkup } from "react-dom/server";
import { expect, it, vi } from "vitest";
import { events } from "../../api/events/events";
import { Events } from "./Events";
import { eventsQuery, type Question } from "./question";

vi.mock("../../api/events/events", async (original) => ({
  ...(await original<object>()),
  events: vi.fn(async () => ({ data: [] })),
}));
vi.mock("../../api/events/useNewEvents", async (original) => ({
  ...(await original<object>()),
  useNewEvents: () => ({ events: [] }),
}));
vi.mock("../../search/useView", () => ({ useView: () => ({}) }));
vi.mock("../../panels/Panel", () => ({
  Panel: ({ hint, children }: Record<string, unknown>) => [hint, children],
}));

const event = {
  event: "move",
  timestamp: "2026-01-01T00:00:00Z",
  received: "2026-01-01T00:00:00Z",
};

function shown(
  question: Question,
  data: object[],
  cursor: string | null = null,
  receipt = {},
): string {
  const client = new QueryClient();
  client.setQueryData(["events", eventsQuery(question, "UTC")], {
    pages: [{ data, cursor, receipt }],
    pageParams: [null],
  });
  const list = createElement(Events, { question, tz: "UTC", onChange: () => {} });
  return renderToStaticMarkup(createElement(QueryClientProvider, { client }, list));
}

it("a person's summary says when it covers only the latest events", () => {
  expect(shown({ user: "ada" }, [event, event], "more")).toMatch(/^The latest 2 events/);
  expect(shown({ user: "ada" }, [event, event])).toMatch(/^2 events/);
});

it("a person's errors are recognised by a word of their name", () => {
  const names = ["error_occurred", "HTTPError", "$exception", "mirror_terror_movie"];
  const data = names.map((name) => ({ ...event, event: name }));
  expect(shown({ user: "ada" }, data)).toContain("3 errors");
});

it("a person's list says that it ignores filters", () => {
  expect(shown({ user: "ada", filter: ["plan:pro"] }, [event])).toContain("do not apply");
  expect(shown({ user: "ada" }, [event])).not.toContain("do not apply");
});

it("a search without matches names its text", () => {
  expect(shown({ search: "spring" }, [])).toContain("contains “spring”");
});

it("an event with a placeholder for its user links to its device", () => {
  const list = shown({}, [{ ...event, user_id: "null", anonymous_id: "4f1c" }]);
  expect(list).toContain(">4f1c</button>");
});

it("a weighted event says how many it counts as", () => {
  expect(shown({}, [{ ...event, weight: 10 }])).toContain("counts as 10 events");
  expect(shown({}, [event, { ...event, weight: 1 }])).not.toContain("counts as");
});

it("a person whose events have expired is not said to be unknown", () => {
  const receipt = { from: "2025-01-01T00:00:00Z", kept_since: event.received };
  expect(shown({ user: "ada" }, [], null, receipt)).toContain("events that are still kept");
});

it.each([
  [true, "to=2026"],
  [false, "range=24h"],
])("the counted range is only listed if it was rounded: %s", async (rounded, time) => {
  const client = new QueryClient();
  const receipt = { from: "2025-01-01T00:00:00Z", to: event.timestamp, rounded };
  const counted = { data: { receipt } } as never;
  const list = createElement(Events, { question: {}, counted, tz: "UTC", onChange: () => {} });
  renderToStaticMarkup(createElement(QueryClientProvider, { client }, list));
  await client.getQueryCache().getAll()[0]?.fetch();
  expect(vi.mocked(events).mock.lastCall?.[0]).toContain(time);
});
