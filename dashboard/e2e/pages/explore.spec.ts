import { complaints, expect, test } from "../fixtures/node";
import { seed } from "../fixtures/seed";

test("a question is asked by clicking, is in the address, and a row of its answer filters the page", async ({
  page,
  node,
  context,
}) => {
  await page.goto(`${node.url}/explore?metric=page_view`);
  await expect(page.locator("main path.recharts-curve").first()).toBeVisible();
  await page.getByRole("button", { name: "By: nothing" }).click();
  await page.getByRole("option", { name: "country_code" }).click();
  await page.keyboard.press("Escape");
  await page.getByRole("button", { name: "breakdown" }).click();
  const rows = page.getByRole("list", { name: "in order" }).getByRole("listitem");
  const expected = seed.byCountry("page_view");
  await expect(rows).toHaveCount(expected.length);
  const shown = (await rows.allTextContents()).map((text) => text.replace(/\d+ %/, "")).sort();
  expect(shown).toEqual(
    expected.map(({ country, count }) => `${country ?? "(none)"}${count}`).sort(),
  );

  const other = await context.newPage();
  await other.goto(page.url());
  await expect(other.getByRole("main").getByRole("listitem")).toHaveCount(expected.length);
  await other.close();

  await rows.filter({ hasText: "DE" }).getByRole("button").click();
  await expect(rows).toHaveText([`DE100 %${expected.find((e) => e.country === "DE")?.count}`]);
  await page.goBack();
  await expect(rows).toHaveCount(expected.length);
});

test("the question behind a panel is asked alone, and leaves the other pages as they were", async ({
  page,
  node,
}) => {
  await page.goto(
    `${node.url}/explore?metric=login&group=${encodeURIComponent('["source"]')}&user=ada`,
  );
  await page.getByRole("link", { name: "Overview", exact: true }).click();
  await expect(page).not.toHaveURL(/ada|login/);
  await page.getByRole("link", { name: "Open Sign-up funnel in Explore" }).click();
  await expect(page.getByRole("combobox", { name: "Formula" })).toHaveValue(
    "signup_completed / signup_started",
  );
  await page.getByRole("link", { name: "Overview", exact: true }).click();
  await page.getByRole("link", { name: "Open Top features in Explore" }).click();
  await expect(page.getByRole("list", { name: "Only where" })).toHaveText("feature is set");
  await page.getByRole("link", { name: "Overview", exact: true }).click();
  await expect(page.getByTestId("conversion-signup-counts")).toHaveText(seed.funnel);
  await expect(page.getByRole("list", { name: "Filters" })).toHaveCount(0);
});

test("everything is in reach of the keyboard, and nothing breaks the policy of the page", async ({
  page,
  node,
}) => {
  const wrong = complaints(page);
  await page.goto(node.url);
  await expect(page.getByTestId("conversion-signup")).toHaveText(seed.conversion);
  await page.keyboard.press("Control+k");
  await expect(page.getByPlaceholder("Search for a metric, a page or a command")).toBeFocused();
  await page.keyboard.type("page_v");
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL(/\/explore\?.*metric=page_view/);
  await expect(page.getByRole("dialog")).toHaveCount(0);
  await page.keyboard.press("?");
  await expect(page.getByRole("dialog", { name: "Keyboard shortcuts" })).toBeVisible();
  await page.keyboard.press("Escape");
  await expect(page.getByRole("dialog")).toHaveCount(0);
  await page.keyboard.press("g");
  await page.keyboard.press("c");
  await expect(page).toHaveURL(/\/cluster/);
  await expect(page.getByRole("heading", { name: "Shards", exact: true })).toBeVisible();
  // This page shows current state and has no range, so a range shortcut goes to a page that has
  // one.
  await expect(page.getByRole("group", { name: "Range" })).toHaveCount(0);
  await page.keyboard.press("2");
  await expect(page).toHaveURL(/\/\?.*range=6h/);
  await expect(page.getByRole("button", { name: "6h" })).toHaveAttribute("aria-pressed", "true");
  await page.keyboard.press("t");
  await expect(page.locator("html")).toHaveAttribute("data-theme", "light");
  await page.keyboard.press("/");
  await page.getByPlaceholder("Search for a metric").fill("zzz");
  await expect(page.getByText("Nothing found")).toBeVisible();
  await page.keyboard.press("Escape");
  await page.getByRole("button", { name: /^Time zone/ }).click();
  await page.getByPlaceholder("Search").fill("kathm");
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL(/tz=Asia%2FKathmandu/);
  expect(wrong).toEqual([]);
});

test("a shortcut works before a dialog has reported that it is closed", async ({ page, node }) => {
  await page.goto(node.url);
  await expect(page.getByTestId("conversion-signup")).toHaveText(seed.conversion);
  await page.keyboard.press("?");
  await page.getByRole("dialog").evaluate((dialog: HTMLDialogElement) => {
    const press = (key: string) => window.dispatchEvent(new KeyboardEvent("keydown", { key }));
    press("Escape");
    dialog.close();
    press("g");
    press("c");
  });
  await expect(page).toHaveURL(/\/cluster/);
});

test("more than two thousand points are drawn on a canvas that can be read, clicked and filtered by", async ({
  page,
  node,
}) => {
  const wrong = complaints(page);
  const group = encodeURIComponent('["country_code"]');
  await page.goto(`${node.url}/explore?metric=page_view&group=${group}&step=1m&tz=UTC`);
  const chart = page.getByTestId("canvas");
  await expect(chart.locator("canvas")).toBeVisible();
  const box = await chart.boundingBox();
  await page.mouse.move((box?.x ?? 0) + (box?.width ?? 0) / 2, (box?.y ?? 0) + 100);
  await expect(chart.getByText("DE", { exact: true })).toBeVisible();
  await page.mouse.down();
  await page.mouse.up();
  await expect(
    page.getByRole("dialog").getByText(/^page_view: (\w\w|\(none\)), the newest/),
  ).toBeVisible();
  await page.keyboard.press("Escape");
  await page
    .getByRole("figure")
    .getByRole("button", { name: /\bDE\b/ })
    .click();
  await expect(page.getByRole("list", { name: "Filters" })).toContainText("country_code:");
  // The underlying events, with all their fields.
  await page
    .getByRole("figure")
    .getByRole("button", { name: /^Events/ })
    .click();
  const event = page
    .getByRole("list", { name: "Events, the newest first" })
    .getByRole("listitem")
    .first();
  await event.locator("summary").click();
  await expect(event.locator("pre")).toContainText('"event": "page_view"');
  await page.keyboard.press("Escape");
  // All of the day is there: as many page views as were sent.
  await page.getByRole("button", { name: "Clear all" }).click();
  await page.goto(`${node.url}/explore?metric=page_view&step=1m`);
  await expect(page.locator("main path.recharts-curve").first()).toBeVisible();
  const csv = await page.getByRole("link", { name: "CSV" }).getAttribute("href");
  const rows = (await (await fetch(node.url + csv)).text()).trim().split(/\r?\n/);
  const at = rows[0]?.split(",").indexOf("count") ?? -1;
  const sum = rows.slice(1).reduce((total, row) => total + Number(row.split(",")[at]), 0);
  expect(sum).toBe(seed.byCountry("page_view").reduce((total, { count }) => total + count, 0));
  expect(rows.length).toBeGreaterThan(1_400);
  expect(wrong).toEqual([]);
});

test("a breakdown shows the largest groups and what is left, and can be taken along", async ({
  page,
  node,
}) => {
  await page.goto(`${node.url}/explore?group=${encodeURIComponent('["event"]')}&picture=breakdown`);
  const rows = page.getByRole("list", { name: "in order" }).getByRole("listitem");
  await expect(rows).toHaveCount(6);
  const counts = new Map<string, number>();
  for (const { event } of seed.events) counts.set(event, (counts.get(event) ?? 0) + 1);
  const sorted = [...counts.values()].sort((a, b) => b - a);
  // Other tests send more logins in the meantime, which count towards the remainder.
  const shown = Number(/\d+$/.exec((await rows.last().textContent()) ?? "")?.[0]);
  expect(shown).toBeGreaterThanOrEqual(sorted.slice(5).reduce((total, n) => total + n, 0));
  await page.getByRole("button", { name: "10", exact: true }).click();
  await expect(page).toHaveURL(/top=10/);
  // Other tests send events with other names.
  await expect.poll(() => rows.count()).toBeGreaterThanOrEqual(counts.size);
  const download = page.waitForEvent("download");
  await page.getByRole("button", { name: "PNG" }).click();
  expect((await download).suggestedFilename()).toMatch(/\.png$/);
  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  await page.getByRole("button", { name: "curl" }).click();
  await expect(page.getByRole("button", { name: "Copied" })).toBeVisible();
  expect(await page.evaluate(() => navigator.clipboard.readText())).toContain(
    `curl '${node.url}/v1/query?metric=*`,
  );
});

test("a formula, a part of a text and a running total are asked for by typing and choosing", async ({
  page,
  node,
}) => {
  const wrong = complaints(page);
  await page.goto(`${node.url}/explore?metric=signup_completed&picture=breakdown&range=7d`);
  await page.getByRole("button", { name: "Formula" }).click();
  const formula = page.getByRole("combobox", { name: "Formula" });
  await formula.fill("signup_completed / signup_st");
  await page.getByRole("option", { name: "signup_started" }).click();
  await page.getByRole("textbox", { name: "Name of the value" }).fill("conversion");
  await page.getByRole("combobox", { name: "Unit" }).selectOption("%");
  await page.getByRole("button", { name: "Show", exact: true }).click();
  await expect(page).toHaveURL(/formula=signup_completed/);
  const rows = page.getByRole("list", { name: "in order" }).getByRole("listitem");
  await expect(rows).toHaveText([
    `All${seed.conversion.replace(".0 %", " %").replace(" ", "\u00a0")}`,
  ]);

  await page.goto(`${node.url}/explore?metric=page_view&picture=breakdown`);
  await page.getByRole("button", { name: "Filter", exact: true }).click();
  await page.getByRole("button", { name: "Dimension" }).click();
  await page.getByRole("option", { name: /^country_code/ }).click();
  await page.getByPlaceholder("Type a value").fill("d");
  // The options are the values that contain a "d", in either case.
  await page.getByRole("option", { name: /^DE/ }).click();
  await expect(rows).toHaveText([
    `All${seed.byCountry("page_view").find((e) => e.country === "DE")?.count}`,
  ]);
  await page.getByRole("button", { name: "Filter", exact: true }).click();
  await page.getByRole("combobox", { name: "Condition" }).selectOption("does not contain");
  await page.getByPlaceholder("Type a value").fill("pi");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("list", { name: "Filters" })).toContainText(
    "source does not contain pi",
  );

  await page.getByRole("button", { name: "Clear all" }).click();
  await page.getByRole("button", { name: "bar" }).click();
  await page.getByRole("button", { name: "1d" }).click();
  await page.getByRole("combobox", { name: "Each step" }).selectOption("Running total");
  const all = seed.byCountry("page_view").reduce((total, { count }) => total + count, 0);
  await expect(page.getByRole("main").getByRole("figure")).toHaveAccessibleDescription(
    new RegExp(`highest ${all} at`),
  );
  expect(wrong).toEqual([]);
});
