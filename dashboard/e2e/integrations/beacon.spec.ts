import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { expect, test } from "../fixtures/node";

/** The ways in which a shop's page can send an event, by name. */
const WAYS: Record<string, (url: string, event: string) => unknown> = {
  beacon_json: (url, event) =>
    navigator.sendBeacon(url, new Blob([JSON.stringify({ event })], { type: "application/json" })),
  beacon_text: (url, event) => navigator.sendBeacon(url, JSON.stringify({ event })),
  beacon_lines: (url, event) =>
    navigator.sendBeacon(url, `${JSON.stringify({ event })}\n${JSON.stringify({ event })}`),
  beacon_bytes: (url, event) =>
    navigator.sendBeacon(url, new TextEncoder().encode(JSON.stringify({ event }))),
  fetch_credentials: (url, event) =>
    fetch(url, {
      method: "POST",
      credentials: "include",
      headers: {
        "content-type": "application/json",
        traceparent: "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
      },
      body: JSON.stringify({ event }),
    }).then((response) => response.json()),
  fetch_plain: (url, event) =>
    fetch(url, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify({ event }),
    }),
};

test("events arrive from a page of another origin, however it sends them", async ({
  page,
  node,
}) => {
  const shop = createServer((_, response) =>
    response.setHeader("content-type", "text/html").end("<title>Shop</title>"),
  );
  await new Promise<void>((done) => shop.listen(0, "127.0.0.1", done));
  try {
    await page.goto(`http://localhost:${(shop.address() as AddressInfo).port}/`);
    for (const [event, send] of Object.entries(WAYS)) {
      await page.evaluate(`(${send})("${node.url}/v1/events", "${event}")`);
    }
    const counts = async () => {
      const answers = Object.keys(WAYS).map(async (event) => {
        const answer = await (await fetch(`${node.url}/v1/query?metric=${event}&range=1h`)).json();
        return [event, answer.data?.[0]?.values.count ?? answer.code];
      });
      return Object.fromEntries(await Promise.all(answers));
    };
    const expected = Object.fromEntries(
      Object.keys(WAYS).map((event) => [event, event === "beacon_lines" ? 2 : 1]),
    );
    await expect.poll(counts).toEqual(expected);
  } finally {
    shop.close();
  }
});
