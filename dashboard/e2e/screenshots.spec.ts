// Takes the README's screenshots from a running demo: `npm run screenshots`, with the addresses of
// the demo in `DEMO` and of a fleet in `FLEET`. If `KILL` holds the process id of the fleet's last
// node, that node is killed for the last screenshot.
import { resolve } from "node:path";
import { expect, test } from "@playwright/test";

const DIRECTORY = resolve(import.meta.dirname, "../../ops/screenshots");
const demo = process.env.DEMO ?? "http://127.0.0.1:7070";
const fleet = process.env.FLEET ?? demo;
const explore = `/explore?metric=page_view&group=${encodeURIComponent('["country_code"]')}`;

const PICTURES = [
  { file: "overview-1440", url: `${demo}/`, width: 1440 },
  { file: "overview-820", url: `${demo}/`, width: 820 },
  { file: "overview-light-1440", url: `${demo}/`, width: 1440, theme: "light" },
  { file: "explore-1440", url: demo + explore, width: 1440 },
  { file: "explore-820", url: `${demo}${explore}&picture=breakdown`, width: 820 },
  { file: "alerts-1440", url: `${demo}/alerts`, width: 1440 },
  { file: "cluster-1440", url: `${fleet}/cluster`, width: 1440 },
];

for (const { file, url, width, theme = "dark" } of PICTURES) {
  test(file, async ({ page }) => {
    test.setTimeout(120_000);
    await page.setViewportSize({ width, height: width > 1_000 ? 900 : 1_180 });
    await page.addInitScript((value) => localStorage.setItem("theme", value), theme);
    await page.goto(url);
    await expect(page.locator("main .animate-pulse")).toHaveCount(0);
    await expect(page.locator("[data-light]")).toHaveAttribute("data-light", "green", {
      timeout: 90_000,
    });
    if (!/cluster|alerts/.test(url))
      await expect(page.getByRole("status").filter({ hasText: "Live" })).toBeVisible();
    // Every shard has answered; rates need two readings.
    await expect(page.getByText("no leader", { exact: true })).toHaveCount(0);
    await page.waitForTimeout(3_000);
    await page.screenshot({ path: resolve(DIRECTORY, `${file}.png`), fullPage: true });
  });
}

test("failover-1440", async ({ page }) => {
  const pid = Number(process.env.KILL);
  test.skip(!pid, "KILL names no process");
  await page.setViewportSize({ width: 1440, height: 900 });
  await page.goto(`${fleet}/cluster`);
  await expect(
    page.getByRole("list", { name: "Shards and their leaders" }).getByRole("listitem"),
  ).not.toHaveCount(0);
  await expect(page.getByText("no leader", { exact: true })).toHaveCount(0);
  await page.waitForTimeout(3_000);
  process.kill(pid, "SIGKILL");
  await page.waitForTimeout(2_000);
  // Failover is promised within two seconds, so the screenshot must show it complete by then.
  const latest = page
    .getByRole("list", { name: "Takeovers, the latest first" })
    .getByRole("listitem")
    .first();
  await expect(latest).toContainText("was lost", { timeout: 100 });
  await expect(page.getByText("no leader", { exact: true })).toHaveCount(0, { timeout: 100 });
  await page.screenshot({ path: resolve(DIRECTORY, "failover-1440.png") });
});
