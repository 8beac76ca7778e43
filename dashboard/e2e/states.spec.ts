import type { Page } from "@playwright/test";
import { complaints, expect, TestNode, test } from "./fixtures/node";
import { seed } from "./fixtures/seed";

const light = "[data-light]";
/** A single total, which changes with the next event. */
const LOGINS = "/explore?metric=login&picture=breakdown";
const logins = (page: Page) => page.getByRole("main").getByRole("listitem");

test("a node without events says how to send the first, and a stopped one is red until it is back", async ({
  page,
}) => {
  const node = await TestNode.started();
  try {
    const wrong = complaints(page);
    await page.goto(node.url);
    const first = page.getByRole("region", { name: "Your events" });
    await expect(first.getByText("No events yet")).toBeVisible();
    await expect(first.getByText(`curl -X POST ${node.url}/v1/events`)).toBeVisible();
    await node.send(seed.events);
    const funnel = page.getByRole("region", { name: "Sign-up funnel" });
    await expect(page.getByTestId("conversion-signup-counts")).toHaveText(seed.funnel);
    await expect(page.locator(light)).not.toHaveAttribute("data-light", "red");

    await node.stop();
    await expect(page.locator(light)).toHaveAttribute("data-light", "red");
    await expect(page.getByRole("status").filter({ hasText: "Unreachable" })).toBeVisible();
    const receipt = funnel.getByTestId("receipt");
    await expect(receipt).toContainText(/^stale since \d\d:\d\d:\d\d · complete/, {
      timeout: 30_000,
    });
    await expect(page.getByTestId("conversion-signup-counts")).toHaveText(seed.funnel);

    await node.start();
    await expect(page.locator(light)).not.toHaveAttribute("data-light", "red");
    await expect(receipt).toContainText(/^complete/, { timeout: 30_000 });
    await expect(page.getByTestId("conversion-signup-counts")).toHaveText(seed.funnel);
    expect(wrong).toEqual([]);
  } finally {
    await node.remove();
  }
});

test("an answer that lacks a shard is marked, with how many answered", async ({ page, node }) => {
  await page.route("**/v1/live*", (route) => route.abort());
  await page.route("**/v1/query*", async (route) => {
    const response = await route.fetch();
    const answers = await response.text();
    const body = answers
      .replaceAll('"complete":true', '"complete":false')
      .replaceAll('"answered":16', '"answered":15');
    await route.fulfill({ response, body });
  });
  await page.goto(node.url);
  await expect(
    page.getByTestId("receipt").filter({ hasText: /^partial · 15 of 16 shards/ }),
  ).toHaveCount(8);
  await expect(page.getByRole("status").filter({ hasText: "Partial" })).toBeVisible();
  for (const rate of ["conversion-signup", "error-rate"])
    await expect(page.getByTestId(rate)).toHaveText("–");
  await expect(page.locator("main path[stroke-dasharray]").first()).toBeAttached();
});

test("what is rejected is on the page of dead letters and can be sent again", async ({
  page,
  node,
}) => {
  await fetch(`${node.url}/v1/events`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify([{ user_id: "no name" }]),
  });
  await page.goto(`${node.url}/dead-letters`);
  await expect(page.getByText("missing_field", { exact: true })).toBeVisible();
  await page.getByRole("button", { name: "Retry all" }).click();
  await expect(page.getByText("1 was rejected again")).toBeVisible();
});

test("an event is on the screen within a second of its ack", async ({ page, node }) => {
  await page.goto(node.url + LOGINS);
  await expect(page.getByRole("status").filter({ hasText: "Live" })).toBeVisible();
  let count = Number((await logins(page).textContent())?.replace("All", ""));
  // A busy machine may deliver one update late, but not all of them.
  await expect(async () => {
    await expect(logins(page)).toHaveText(`All${count}`);
    await node.send([seed.oneMore(`live-${Date.now()}`)]);
    count += 1;
    await expect(logins(page)).toHaveText(`All${count}`, { timeout: 1_000 });
  }).toPass({ timeout: 45_000 });
});

test("without a stream the page asks every five seconds, and says so", async ({ page }) => {
  // Uses a separate node: a shared one may answer first from what it cached for another test.
  const node = await TestNode.started();
  try {
    await node.send(seed.events);
    await page.route("**/v1/live*", (route) => route.abort());
    await page.goto(node.url + LOGINS);
    await expect(page.getByRole("status").filter({ hasText: "Connected" })).toBeVisible();
    await page.locator(light).hover();
    await expect(page.getByText(/asked every 5 s/).first()).toBeVisible();
    const before = seed.events.filter((e) => e.event === "login").length;
    await expect(logins(page)).toHaveText(`All${before}`);
    await node.send([seed.oneMore(`polled-${Date.now()}`)]);
    await expect(logins(page)).toHaveText(`All${before + 1}`, { timeout: 7_000 });
  } finally {
    await node.remove();
  }
});

test("a node that answers slowly is yellow, with the reason", async ({ page, node }) => {
  await page.route("**/v1/query*", async (route) => {
    await new Promise((done) => setTimeout(done, 1_300));
    await route.continue();
  });
  await page.goto(node.url);
  await expect(page.locator(light)).toHaveAttribute("data-light", "yellow");
  await expect(page.locator(light)).toHaveAccessibleName(/^Slow: 95 % of answers come within/);
});

test("events of other names, without sessions, have the overview to themselves", async ({
  page,
}) => {
  const node = await TestNode.started();
  try {
    const timestamp = new Date(Date.now() - 60_000).toISOString();
    const orders = Array.from({ length: 12 }, (_, i) => ({
      event: "order_placed",
      user_id: `u${i % 5}`,
      timestamp,
    }));
    await node.send([...orders, { event: "order_cancelled", user_id: "u1", timestamp }] as never);
    await page.goto(node.url);
    await expect(page.getByTestId("active-users")).toHaveText("5");
    await expect(page.getByTestId("events")).toHaveText("13");
    const top = page.getByRole("region", { name: "Top events" });
    await expect(top.getByRole("listitem")).toHaveText([
      "order_placed5 users92 %12",
      "order_cancelled1 user7.7 %1",
    ]);
    await top.getByRole("button", { name: /^order_cancelled/ }).click();
    await expect(page.getByTestId("events")).toHaveText("1");
  } finally {
    await node.remove();
  }
});

test("a cluster without a definition counts features by itself", async ({ page }) => {
  const node = await TestNode.started();
  try {
    await fetch(`${node.url}/v1/definitions/feature_usage`, { method: "DELETE" });
    await page.goto(node.url);
    const features = page.getByRole("region", { name: "Top features" });
    await expect(page.getByText(/^curl -X POST/)).toContainText("/v1/events");
    await node.send(seed.events);
    await expect(features.getByRole("listitem")).toHaveText(
      seed.features.map(({ shown }) => shown),
    );
  } finally {
    await node.remove();
  }
});

test("the Cluster page shows the node's warnings", async ({ page }) => {
  const node = await TestNode.started(["--set", "cardinality.keys_per_metric=1"]);
  try {
    await page.goto(`${node.url}/cluster`);
    const warnings = page.getByRole("region", { name: "Needs attention" });
    await expect(page.getByRole("region", { name: "Nodes" })).toBeVisible();
    await expect(warnings).toHaveCount(0);
    await node.send(seed.events.map((event, i) => ({ ...event, source: `s${i}` })));
    await expect(warnings).toContainText("over the cardinality budget");
  } finally {
    await node.remove();
  }
});
