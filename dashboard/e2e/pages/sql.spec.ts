import AxeBuilder from "@axe-core/playwright";
import type { Page } from "@playwright/test";
import { complaints, expect, test } from "../fixtures/node";

const problem = { type: "/docs", title: "-", request_id: "r" };
const NOT_YET = {
  ...problem,
  status: 503,
  code: "shard_unavailable",
  detail: "SQL is being built: 212 of 380 parts",
};
const WRONG = {
  ...problem,
  status: 422,
  code: "bad_parameter",
  detail: "there is no table `evnts`",
  position: { line: 2, column: 6 },
};
const HOURS = Array.from({ length: 5 }, (_, i) => [`2026-12-20T0${i}:00:00Z`, 10 + i]);

/**
 * The node runs SQL in a separate process; these tests only check how the page shows the answers.
 */
async function withSql(page: Page) {
  const state = { isThere: false, asked: [] as { query: string; parameters: unknown }[] };
  await page.route("**/v1/sql/schema", (route) =>
    state.isThere
      ? route.fulfill({
          json: { tables: [{ name: "events", columns: [{ name: "country_code", type: "text" }] }] },
        })
      : route.fulfill({ status: 503, json: NOT_YET }),
  );
  await page.route("**/v1/sql", (route) => {
    if (!state.isThere) return route.fulfill({ status: 503, json: NOT_YET });
    const asked = route.request().postDataJSON();
    state.asked.push(asked);
    if (asked.query.includes("evnts")) return route.fulfill({ status: 422, json: WRONG });
    const isByHour = asked.query.includes("hour");
    const columns = [
      isByHour ? { name: "hour", type: "timestamp" } : { name: "country", type: "text" },
      { name: "events", type: "integer" },
    ];
    const rows = isByHour
      ? HOURS
      : [
          ["DE", 7],
          [null, 3],
        ];
    return route.fulfill({
      json: { columns, rows, row_count: rows.length, is_truncated: false, took_ms: 5 },
    });
  });
  return state;
}

test("a question waits for SQL, is drawn, and is in the link; an error has its place", async ({
  page,
  node,
}) => {
  const wrong = complaints(page);
  const sql = await withSql(page);
  await page.goto(`${node.url}/sql`);
  const editor = page.getByRole("textbox", { name: "SQL" });
  await editor.click();
  await page.keyboard.press("Control+a");
  await page.keyboard.type("select hour, events from t");
  await page.keyboard.press("Control+Enter");
  await expect(page.getByRole("status").filter({ hasText: "212 of 380 parts" })).toBeVisible();
  await expect(page.getByText("could not be answered")).toHaveCount(0);
  sql.isThere = true;
  await expect(page.getByRole("figure", { name: "events over time" })).toBeVisible();
  await page.reload();
  await expect(page.getByRole("figure", { name: "events over time" })).toBeVisible();
  await expect(editor).toHaveText("select hour, events from t");

  await editor.click();
  await page.keyboard.press("Control+a");
  // Letters that are shortcuts elsewhere.
  await page.keyboard.type("select $n g o\nfrom evnts");
  await expect(page.getByRole("button", { name: "Run", exact: true })).toBeDisabled();
  await page.getByLabel("n", { exact: true }).fill("7");
  await page.keyboard.press("Enter");
  await expect(page.getByText("there is no table `evnts`")).toBeVisible();
  await expect(page.locator(".cm-wrong")).toHaveText("evnts");
  expect(sql.asked.at(-1)?.parameters).toEqual({ n: "7" });

  await editor.click();
  await page.keyboard.press("Control+a");
  await page.keyboard.type("select events.country");
  await expect(page.getByRole("option", { name: /^country_code/ })).toBeVisible();
  await page.keyboard.press("Control+Enter");
  await expect(page.getByRole("list", { name: "events" }).getByRole("listitem")).toHaveText([
    "DE7",
    "–3",
  ]);
  const { violations } = await new AxeBuilder({ page }).analyze();
  expect(violations.map((v) => `${v.id}: ${v.nodes.map((n) => n.html).join(" | ")}`)).toEqual([]);
  await page.goBack();
  await expect(editor).toHaveText("select $n g ofrom evnts");
  expect(wrong).toEqual([]);
});

test("a statement runs even if the page has not rendered it yet", async ({ page, node }) => {
  const sql = await withSql(page);
  sql.isThere = true;
  await page.goto(`${node.url}/sql`);
  const editor = page.getByRole("textbox", { name: "SQL" });
  await editor.click();
  await page.keyboard.press("Control+a");
  await editor.evaluate((element) => {
    const clipboardData = new DataTransfer();
    clipboardData.setData("text/plain", "select 7");
    element.dispatchEvent(new ClipboardEvent("paste", { clipboardData }));
    element.dispatchEvent(new KeyboardEvent("keydown", { key: "Enter", ctrlKey: true }));
  });
  await expect.poll(() => sql.asked.at(-1)?.query).toBe("select 7");
});

test("an answer warns of uncounted time, even if it has no rows", async ({ page, node }) => {
  (await withSql(page)).isThere = true;
  const backfill = "tallymesh replay --metric sales";
  const receipt = { uncounted: [{ metric: "sales", to: "2026-12-20T00:00:00Z", backfill }] };
  const json = { columns: [], rows: [], is_truncated: false, took_ms: 5, receipt };
  await page.route("**/v1/sql", (route) => route.fulfill({ json }));
  await page.goto(`${node.url}/sql`);
  await page.getByRole("button", { name: "Run", exact: true }).click();
  await expect(page.getByText("No rows.")).toBeVisible();
  await expect(page.getByRole("note").filter({ hasText: backfill })).toBeVisible();
});

test("a query that is saved has an address", async ({ page, node }) => {
  await withSql(page);
  await page.goto(`${node.url}/sql`);
  await page.getByRole("button", { name: "Save" }).click();
  await page.getByLabel("Title").fill("Minute by minute");
  await page.getByRole("dialog").getByRole("button", { name: "Save" }).click();
  await expect(page.getByText(`${node.url}/v1/named/minute_by_minute`)).toBeVisible();
  await page.getByRole("button", { name: "Close" }).click();
  await page.getByRole("button", { name: "Open: a saved query" }).click();
  await expect(page.getByRole("option", { name: /^minute_by_minute/ })).toBeVisible();
});
