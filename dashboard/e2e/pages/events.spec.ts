import type { Locator, Page } from "@playwright/test";
import { complaints, expect, test } from "../fixtures/node";
import { seed } from "../fixtures/seed";

const listed = (page: Page) =>
  page.getByRole("list", { name: "Events, the newest first" }).getByRole("listitem");

test("a bar, a point and a row of the overview open their events, by keyboard too", async ({
  page,
  untouched,
}) => {
  const wrong = complaints(page);
  await page.goto(`${untouched.url}/?tz=UTC`);
  const dialog = page.getByRole("dialog", { name: "The events behind it" });
  const row = page.getByRole("button", { name: "The events behind export" });
  await row.press("Enter");
  await expect(listed(page)).toHaveCount(
    seed.events.filter((e) => e.properties.feature === "export").length,
  );
  await page.keyboard.press("Escape");
  await expect(row).toBeFocused();

  const errors = page.getByRole("region", { name: "Error rate" });
  await errors.locator("canvas").click({ force: true });
  await expect(dialog.getByText("error_occurred, the newest first")).toBeVisible();
  await dialog.getByRole("button", { name: "Close the events" }).click();
  await errors.getByRole("button", { name: /^Events/ }).press("Enter");
  await expect(listed(page)).toHaveText(Array(3).fill(/^error_occurred/));
  await page.keyboard.press("Escape");

  // The first bar is the earliest hour in which somebody began to sign up.
  const hours = seed.events
    .filter((e) => e.event === "signup_started")
    .map((e) => e.timestamp.slice(0, "2026-01-31T09".length))
    .sort();
  const ofHour = Array(hours.filter((hour) => hour === hours[0]).length).fill(/^signup_started/);
  const funnel = page.getByRole("region", { name: "Sign-up funnel" });
  await funnel.locator(".recharts-bar-rectangle path").first().click({ force: true });
  await expect(listed(page)).toHaveText(ofHour);
  await page.keyboard.press("Escape");

  await funnel.getByRole("button", { name: /^Table/ }).press("Enter");
  const steps = funnel.getByRole("rowheader").getByRole("button");
  await steps.first().press("ArrowDown");
  await expect(steps.nth(1)).toBeFocused();
  await page.keyboard.press("Enter");
  await expect(page).not.toHaveURL(/from=|filter=/);
  await dialog.getByRole("button", { name: "Zoom in" }).click();
  await expect(page).toHaveURL(/from=.*to=/);
  await expect(dialog).toHaveCount(0);
  expect(wrong).toEqual([]);
});

test("a click in a panel or in Explore lists as many events as it shows", async ({
  page,
  untouched,
}) => {
  const startMs = Math.floor(Date.now() / 60_000 - 30) * 60_000;
  const at = (minute: number) => new Date(startMs + minute * 60_000).toISOString();
  const bought = (minutes: number[], skus: (string | null)[]) =>
    minutes.flatMap((m) =>
      skus.map((sku) => ({ event: "buy", timestamp: at(m), user_id: "ada", sku })),
    );
  await untouched.send([
    ...bought([0, 1, 2], ["a", "a", "a", "a", null, null, null, "b", "c"]),
    ...bought([-3, -2, -1], ["old"]),
    { event: "noise", timestamp: at(1), sku: "a" },
  ] as never);
  const explore = (more: string) =>
    page.goto(`${untouched.url}/explore?from=${at(0)}&to=${at(3)}&${more}`);
  const click = async (target: Locator, missPx = 0) => {
    // A chart replaces its shapes when it is drawn again, and a forced hover is not retried.
    await expect(async () => {
      await target.hover({ force: true });
      const box = await target.boundingBox();
      if (!box) throw new Error("the shape was replaced");
      await expect(page.locator(".recharts-tooltip-wrapper")).toBeVisible();
      await page.mouse.click(box.x + box.width / 2 + missPx, box.y + box.height / 2 + missPx);
    }).toPass();
  };
  const bars = page.locator(".recharts-bar-rectangle path");

  await test.step("Other", async () => {
    const query = { metric: "buy", group_by: ["sku"], top: 2 };
    const data = { title: "Shop", panels: [{ id: "a", kind: "query", picture: "bar", query }] };
    await expect(await page.request.put(`${untouched.url}/v1/dashboards/shop`, { data })).toBeOK();
    await page.goto(`${untouched.url}/dashboards/shop?from=${at(0)}&to=${at(3)}`);
    await expect(bars).toHaveCount(9);
    await click(bars.nth(7));
    await expect(listed(page)).toHaveText([/sku: [bc]/, /sku: [bc]/]);
  });
  await test.step("Other in a ring", async () => {
    await untouched.send(bought([9], [..."aabbccddeefg"]) as never);
    const query = { metric: "buy", group_by: ["sku"] };
    const data = { title: "Ring", panels: [{ id: "a", kind: "query", picture: "ring", query }] };
    await expect(await page.request.put(`${untouched.url}/v1/dashboards/ring`, { data })).toBeOK();
    await page.goto(`${untouched.url}/dashboards/ring?from=${at(9)}&to=${at(10)}`);
    await page.getByRole("button", { name: /^Other/ }).click();
    await expect(listed(page)).toHaveText([/sku: [fg]/, /sku: [fg]/]);
  });
  await test.step("Other in a breakdown", async () => {
    const rows = 'metric=buy&picture=breakdown&group=["sku"]';
    await page.goto(`${untouched.url}/explore?from=${at(9)}&to=${at(10)}&${rows}`);
    await page.getByRole("button", { name: /^Other/ }).click();
    await expect(listed(page)).toHaveText([/sku: [fg]/, /sku: [fg]/]);
  });
  await test.step("two dimensions in a panel with its own range, and on to a person", async () => {
    const timestamp = at(-3 * 24 * 60);
    const paid = (source: string) => ({
      event: "pay",
      timestamp,
      user_id: "zoe",
      sku: "a",
      source,
    });
    await untouched.send(["web", "web", "ios"].map(paid) as never);
    const query = { metric: "pay", group_by: ["sku", "source"], range: "7d" };
    const data = { title: "Two", panels: [{ id: "a", kind: "query", picture: "ring", query }] };
    await expect(await page.request.put(`${untouched.url}/v1/dashboards/two`, { data })).toBeOK();
    await page.goto(`${untouched.url}/dashboards/two`);
    await page.getByTitle("Show only a · web").click();
    await expect(page.getByTitle(/^Show only a · /)).toHaveCount(1);
    await page.getByRole("button", { name: "The events behind a · web" }).click();
    await listed(page).getByRole("button", { name: "zoe" }).first().click();
    await expect(page.getByRole("dialog")).toHaveCount(0);
    await expect(listed(page)).toHaveCount(3);
    await page.getByRole("searchbox", { name: "Search in events" }).fill(" ios ");
    await page.keyboard.press("Enter");
    await expect(listed(page)).toHaveCount(1);
    await page.getByRole("searchbox", { name: "Search in events" }).press("Escape");
    await expect(listed(page)).toHaveCount(3);
  });
  await test.step("the foot of a tall bar on a canvas", async () => {
    const sources = [...Array(10).fill("big"), "small"];
    const tap = (source: string) => ({ event: "tap", timestamp: at(-100), source });
    await untouched.send(sources.map(tap) as never);
    const chart = 'metric=tap&picture=bar&step=1m&group=["source"]';
    await page.goto(`${untouched.url}/explore?from=${at(-200)}&to=${at(1)}&${chart}`);
    await expect(page.getByRole("button", { name: /small/ })).toBeVisible();
    const plot = page.locator(".u-over");
    const { width = 0, height = 0 } = (await plot.boundingBox()) ?? {};
    await plot.click({ position: { x: (width * 100.3) / 201, y: height * 0.85 } });
    await expect(listed(page)).toHaveCount(10);
  });
  await test.step("a running total", async () => {
    await explore("metric=buy&picture=bar&running=total");
    await click(bars.nth(1));
    await expect(listed(page)).toHaveCount(18);
    await expect(listed(page).first()).toBeInViewport();
  });
  await test.step("beside a compared point, and on to a person", async () => {
    await explore("metric=buy&compare=previous");
    await click(page.locator(".recharts-line-curve").nth(1), 9);
    await expect(listed(page)).toHaveText([/sku: old/]);
    await listed(page).getByRole("button", { name: "ada" }).click();
    await expect(page.getByRole("dialog")).toHaveCount(0);
    await expect(listed(page)).toHaveText([/sku: old/]);
  });
  await test.step("a row whose range was rounded, page by page", async () => {
    await untouched.send(Array(60).fill({ event: "look", timestamp: at(0), source: "web" }));
    const rows = 'metric=look&picture=table&group=["source"]';
    await page.goto(`${untouched.url}/explore?from=${at(0.25)}&to=${at(3)}&${rows}`);
    await page.getByRole("row", { name: "web 60" }).getByRole("button").click();
    await page.getByRole("button", { name: "Show older ones" }).click();
    await expect(listed(page)).toHaveCount(60);
  });
  await test.step("a row of a formula, and Back", async () => {
    await explore('formula=buy/noise&picture=table&group=["sku"]');
    await page.getByRole("button", { name: "a", exact: true }).click();
    await expect(listed(page)).toHaveText(Array(12).fill(/^buy/));
    await page.evaluate(() => history.back());
    await expect(page.getByRole("dialog")).toHaveCount(0);
    await expect(page).toHaveURL(/filter=/);
  });
});

test("Ctrl K finds a person, whose new events appear above what is being read", async ({
  page,
  untouched,
}) => {
  const ofAda = (event: string, secondsAgo: number) => ({
    ...seed.oneMore(`${event} ${secondsAgo}`),
    event,
    user_id: "ada-7",
    timestamp: new Date(Date.now() - secondsAgo * 1_000).toISOString(),
  });
  // More than one page.
  await untouched.send(Array.from({ length: 60 }, (_, i) => ofAda("login", 60 + i)));
  await page.goto(untouched.url);
  await expect(page.getByTestId("conversion-signup")).toHaveText(seed.conversion);
  await page.keyboard.press("Control+k");
  await page.getByPlaceholder("or type a user id").fill("ada-7");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("heading", { name: "What ada-7 did" })).toBeVisible();
  // A refusal, unlike a server error, is not retried.
  const json = { title: "no", status: 400, code: "invalid_query", detail: "cannot be read" };
  await page.route(/cursor=/, (route) => route.fulfill({ status: 400, json }), { times: 1 });
  await page.getByRole("button", { name: "Show older ones" }).click();
  await expect(page.getByText(json.detail)).toBeVisible();
  await page.getByRole("button", { name: "Try again" }).click();
  await expect(listed(page)).toHaveCount(60);
  await listed(page).last().locator("summary").click();

  await untouched.send([ofAda("purchase", 1), ofAda("came_late", 90), seed.oneMore("another")]);
  await expect(listed(page)).toHaveCount(62);
  await expect(listed(page).first()).toContainText("purchase");
  await expect(listed(page).last().getByText('"event_id": "login 119"')).toBeVisible();
});

test("By offers a property that nobody defined, and counts by it", async ({ page, untouched }) => {
  await untouched.send(["pro", "pro", "free"].map((plan) => ({ event: "upgrade", plan })) as never);
  await page.goto(`${untouched.url}/explore?metric=upgrade&picture=breakdown`);
  await page.getByRole("button", { name: "By: nothing" }).click();
  await page.getByRole("option", { name: /^plan/ }).click();
  await page.keyboard.press("Escape");
  const rows = page.getByRole("list", { name: "in order" }).getByRole("listitem");
  await expect(rows).toHaveText(["pro67 %2", "free33 %1"]);
  await rows.first().getByRole("button").click();
  await expect(listed(page)).toHaveText([/plan: pro/, /plan: pro/]);
});

test("By and Filter take a property that the latest events do not have", async ({
  page,
  untouched,
}) => {
  const rare = { event: "order", coupon: "spring", timestamp: Date.now() - 60_000 };
  await untouched.send([rare, ...Array(100).fill({ event: "order" })] as never);
  await page.goto(`${untouched.url}/explore?metric=order&picture=breakdown`);
  await page.getByRole("button", { name: "By: nothing" }).click();
  await page.getByPlaceholder("Search").fill("coupon");
  await page.getByRole("option", { name: /^coupon/ }).click();
  await page.keyboard.press("Escape");
  await expect(page.getByRole("list", { name: "in order" })).toContainText("spring");
  await page.getByRole("button", { name: "Filter", exact: true }).click();
  await page.getByRole("button", { name: "Dimension" }).click();
  await expect(page.getByRole("option", { name: "coupon" })).toBeVisible();
  await page.getByPlaceholder("Search").fill("properties.coupon");
  await page.getByRole("option", { name: /^properties.coupon/ }).click();
  await page.getByRole("option", { name: /^spring/ }).click();
  await expect(page.getByRole("list", { name: "Filters" })).toContainText("coupon:spring");
});

test("a 64-bit id keeps its digits, in a link and in a property", async ({ page, untouched }) => {
  const id = "1234567890123456789";
  await page.request.post(`${untouched.url}/v1/events`, {
    headers: { "content-type": "application/json" },
    data: `[{"event":"buy","user_id":"${id}","properties":{"order":${id}}},{"event":"buy"}]`,
  });
  await page.goto(`${untouched.url}/explore?events=true&user=${id}`);
  await expect(listed(page)).toHaveText([new RegExp(`order: ${id}.*"order": ${id}`, "s")]);
});
