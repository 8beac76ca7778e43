// Tests that the Explore page does not mislead: what it shows must match the query, and be complete
// or say that it is not. These are mistakes that have been seen elsewhere.
import { readFileSync } from "node:fs";
import { expect, TestNode, test } from "./fixtures/node";
import type { SentEvent } from "./fixtures/seed";

const DAY_MS = 86_400_000;
let made = 0;

// Uses a separate node: the overview's rates depend on all events, and the overview tests only
// expect their own.
let node: TestNode;
test.beforeAll(async () => {
  node = await TestNode.started();
});
test.afterAll(async () => {
  await node?.remove();
});

function events(
  event: string,
  n: number,
  own: (i: number) => Record<string, unknown>,
): SentEvent[] {
  return Array.from({ length: n }, (_, i) => {
    made += 1;
    return {
      event_id: `a${made}`,
      event,
      timestamp: new Date().toISOString(),
      ...own(i),
    } as unknown as SentEvent;
  });
}

const explore = (question: Record<string, string>) => `/explore?${new URLSearchParams(question)}`;

test("the empty text and no value are two groups, and a click on either shows its own", async ({
  page,
}) => {
  await node.send([
    ...events("visit", 17, () => ({ source: "" })),
    ...events("visit", 18, () => ({})),
  ]);
  const rows = page.getByRole("list", { name: "in order" }).getByRole("listitem");
  for (const [name, count] of [
    ["(empty text)", "17"],
    ["(none)", "18"],
  ] as const) {
    await page.goto(
      node.url + explore({ metric: "visit", group: '["source"]', picture: "breakdown" }),
    );
    await expect(rows).toHaveCount(2);
    await rows.filter({ hasText: name }).getByRole("button").click();
    await expect(rows).toHaveText([`${name}100 %${count}`]);
  }
});

test("what a table leaves out is said, and the download has everything", async ({ page }) => {
  const definition = { name: "pages", event: ["opened"], dimensions: ["path"] };
  const headers = { "content-type": "application/json" };
  await fetch(`${node.url}/v1/definitions`, {
    method: "POST",
    headers,
    body: JSON.stringify(definition),
  });
  await node.send(
    events("opened", 2_500, (i) => ({ properties: { path: i ? `/Zürich/${i % 1_500}` : "=1+1" } })),
  );
  await page.goto(node.url + explore({ metric: "pages", group: '["path"]', picture: "table" }));
  await expect(page.getByTestId("cut")).toContainText("1,000 groups");
  const saved = async (name: string) => {
    const download = page.waitForEvent("download");
    await page.getByRole("link", { name }).click();
    return readFileSync(await (await download).path(), "utf8");
  };
  const sum = (text: string) =>
    text
      .trim()
      .split("\r\n")
      .slice(1)
      .flatMap((line) => line.split(",").slice(1))
      .reduce((total, cell) => total + Number(cell), 0);
  const table = await saved("CSV");
  expect([
    table.startsWith("\uFEFFpath,count\r\n"),
    table.includes("/Zürich/7,"),
    table.includes("\r\n'=1+1,1\r\n"),
  ]).toEqual([true, true, true]);
  expect(sum(table)).toBe(2_500);
  await page.goto(node.url + explore({ metric: "pages", group: '["path"]', range: "24h" }));
  await expect(page.getByRole("main").getByRole("figure")).toBeVisible();
  const chart = await saved("CSV by time");
  expect([chart.split("\r\n")[0]?.endsWith(",Other"), sum(chart)]).toEqual([true, 2_500]);
});

test("a click on a day that is long ago shows its quarters of an hour, and one that is years ago its hours", async ({
  page,
}) => {
  const day = (ago: number) => Math.floor(Date.now() / DAY_MS - ago) * DAY_MS;
  const [months, years] = [day(120), day(1_000)];
  await node.send(
    events("ancient", 5, (i) => ({ timestamp: new Date(months + i * 3_600_000).toISOString() })),
  );
  await node.send(
    events("ancient", 7, () => ({ timestamp: new Date(years + 600_000).toISOString() })),
  );
  await page.goto(
    node.url + explore({ metric: "ancient", range: "180d", picture: "bar", tz: "UTC" }),
  );
  await page.locator("main .recharts-bar-rectangle path").first().click();
  await page.getByRole("dialog").getByRole("button", { name: "Zoom in" }).click();
  await expect(page).toHaveURL(
    new RegExp(`from=${encodeURIComponent(new Date(months).toISOString())}`),
  );
  const figure = page.getByRole("main").getByRole("figure");
  await expect(figure).toHaveAccessibleName("count of ancient per 15m");
  await expect(figure).toHaveAccessibleDescription(/^96 steps from/);

  // The minute windows of that period are gone, but its hourly ones are enough for Berlin's days.
  const [from, to] = [years - 3_600_000, years + DAY_MS - 3_600_000].map((ms) =>
    new Date(ms).toISOString(),
  );
  await page.goto(
    node.url + explore({ metric: "ancient", from: from ?? "", to: to ?? "", tz: "Europe/Berlin" }),
  );
  await expect(figure).toHaveAccessibleName("count of ancient per 1h");
  await expect(figure).toHaveAccessibleDescription(/at last 7|highest 7/);
  await expect(page.getByTestId("rounded")).toHaveCount(0);
});
