import { gzipSync } from "node:zlib";
import AxeBuilder from "@axe-core/playwright";
import { expect, test } from "./fixtures/node";

const PAGES = {
  overview: "/",
  dashboards: "/dashboards",
  "a new dashboard": "/dashboards/new?edit=true&template=shop",
  "a wall": "/show?board=overview&every=30",
  explore: "/explore?metric=page_view",
  "a breakdown": '/explore?metric=page_view&group=["country_code"]&picture=breakdown',
  alerts: "/alerts",
  journeys: "/journeys",
  sql: "/sql",
  cluster: "/cluster",
  audit: "/audit",
  "dead letters": "/dead-letters",
  metrics: "/catalogue",
  schemas: "/schemas",
  "a new alert": "/alerts?formula=signup_completed%20%2F%20signup_started",
  keys: "/keys",
};
/** Overlays to check: the page, and the button that opens the overlay. */
const OPENED: [path: string, button: RegExp][] = [
  ["/", /^Share$/],
  ["/", /^Note/],
  ["/", /^Range:/],
  ["/?edit=true", /^Edit Top features/],
  ["/explore?metric=page_view", /^To a dashboard/],
  ["/explore?metric=page_view", /^Filter/],
  ['/explore?metric=feature_used&group=["feature"]&agg=["sum"]', /^Keep as a metric/],
  ["/catalogue", /^Say what page_view means/],
];
const FIRST_LOAD_BYTES_MAX = 200 * 1_024;

/** The rules of axe whose result depends on the theme. */
const COLOUR_RULES = ["color-contrast", "link-in-text-block"];
const WIDTHS = [1440, 820];

async function violations(axe: AxeBuilder): Promise<string[]> {
  // The pages have no frames, so axe needs no second page to merge results in.
  const found = await axe.setLegacyMode().analyze();
  return found.violations.map((v) => `${v.id}: ${v.nodes.map((n) => n.html).join(" | ")}`);
}

// One load of a page serves all of these checks: loading is most of what they cost.
for (const [name, path] of Object.entries(PAGES)) {
  test(`the page ${name} passes axe, dark and light, and fits the window`, async ({
    page,
    node,
  }) => {
    await page.emulateMedia({ reducedMotion: "reduce" });
    await page.goto(node.url + path);
    await expect(page.locator("main h2").first()).toBeVisible();
    await expect(page.locator("main .animate-pulse")).toHaveCount(0);
    await expect(page.locator("html")).toHaveAttribute("data-theme", "dark");
    expect(await violations(new AxeBuilder({ page }))).toEqual([]);

    await page.emulateMedia({ colorScheme: "light" });
    await expect(page.locator("html")).toHaveAttribute("data-theme", "light");
    expect(await violations(new AxeBuilder({ page }).withRules(COLOUR_RULES))).toEqual([]);

    for (const width of WIDTHS) {
      await page.setViewportSize({ width, height: 1180 });
      await expect
        .poll(() => page.evaluate(() => document.documentElement.scrollWidth))
        .toBeLessThanOrEqual(width);
      // A wall has no list of pages.
      for (const pages of await page.locator("nav[aria-label=Pages]").all()) {
        await expect(pages.getByRole("link").last()).toBeInViewport({ ratio: 1 });
      }
    }
  });
}

test("the title of a panel leads to what its metric means", async ({ page, node }) => {
  // By then the Explore page has fetched its own list of metrics.
  await page.goto(`${node.url}/explore?metric=page_view`);
  await page.locator("main h2").getByRole("link", { name: "page_view" }).click();
  await expect(
    page.getByRole("table", { name: "Metrics" }).locator("tr[aria-current]"),
  ).toContainText("page_view");
});

test("axe finds nothing in the palette and the help", async ({ page, node }) => {
  await page.goto(node.url);
  // Key presses have no effect until the page has rendered.
  await expect(page.locator("main h2").first()).toBeVisible();
  for (const keys of ["Control+k", "?"]) {
    await page.keyboard.press(keys);
    await expect(page.getByRole("dialog")).toBeVisible();
    expect(await violations(new AxeBuilder({ page }).include("dialog"))).toEqual([]);
    await page.keyboard.press("Escape");
    await expect(page.getByRole("dialog")).toHaveCount(0);
  }
});

test("axe finds nothing in what opens over a page", async ({ page, node }) => {
  await page.emulateMedia({ reducedMotion: "reduce" });
  // It visits many pages, which takes over a minute on a busy machine.
  test.slow();
  for (const [path, name] of OPENED) {
    await page.goto(node.url + path);
    await page.getByRole("button", { name }).first().click();
    await expect(
      page.getByRole("dialog").or(page.getByRole("complementary")).first(),
    ).toBeVisible();
    expect(await violations(new AxeBuilder({ page })), path).toEqual([]);
  }
});

test("the first load is small", async ({ node }) => {
  const html = await (await fetch(node.url)).text();
  const named = [...html.matchAll(/(?:src|href)="(\/assets\/[^"]+)"/g)].map(
    (found) => found[1] ?? "",
  );
  let bytes = 0;
  for (const path of named) {
    const response = await fetch(node.url + path);
    bytes += gzipSync(Buffer.from(await response.arrayBuffer())).length;
  }
  expect(named.length).toBeGreaterThan(2);
  expect(bytes).toBeLessThan(FIRST_LOAD_BYTES_MAX);
});
