// Tests building dashboards: composing, moving panels by keyboard, concurrent edits, annotations
// and sharing.
import AxeBuilder from "@axe-core/playwright";
import type { Page } from "@playwright/test";
import { complaints, expect, TestNode, test } from "../fixtures/node";
import { seed } from "../fixtures/seed";

const region = (page: Page, name: string) => page.getByRole("region", { name, exact: true });
const pick = async (page: Page, what: string, value: string) => {
  await page.getByRole("button", { name: new RegExp(`^${what}:`) }).click();
  await page.getByPlaceholder("Search").fill(value);
  await page.getByRole("option", { name: value }).first().click();
};

test("a dashboard is composed, arranged by keyboard and saved; what two change at once both holds", async ({
  page,
  untouched: node,
}) => {
  const wrong = complaints(page);
  await page.goto(`${node.url}/dashboards`);
  await page.getByRole("link", { name: /^Empty/ }).click();
  await page.getByLabel("Title", { exact: true }).first().fill("Growth");
  await page.getByRole("button", { name: "Add the first panel" }).click();
  await pick(page, "Count", "page_view");
  await pick(page, "By", "country_code");
  await expect(
    region(page, "Page view by country code").getByRole("listitem").first(),
  ).toBeVisible();
  await page.getByRole("button", { name: "Done" }).click();
  await page.getByRole("button", { name: "Add panel" }).click();
  await page.getByRole("button", { name: "Text", exact: true }).click();
  await page.getByRole("textbox", { name: /^Text/ }).fill("# Ask Ada\nhttps://example.com/wiki");
  await page.keyboard.press("Escape");
  const { violations } = await new AxeBuilder({ page }).analyze();
  expect(violations.map((v) => `${v.id}: ${v.nodes.map((n) => n.html).join(" | ")}`)).toEqual([]);
  const panels = page.locator("[data-panel]");
  await expect(panels.first()).toContainText("Page view");
  await page.getByRole("button", { name: /^Move Text/ }).focus();
  await page.keyboard.press("ArrowLeft");
  await expect(panels.first()).toContainText("Ask Ada");
  await page.getByRole("button", { name: "Save" }).click();
  await expect(page).toHaveURL(/\/dashboards\/growth/);
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("Growth");

  // Somebody else saves while the dashboard is being edited.
  await page.getByRole("link", { name: "Edit" }).click();
  await page.getByRole("button", { name: "Remove Text" }).click();
  const held = await (await fetch(`${node.url}/v1/dashboards/growth`)).json();
  const headers = { "content-type": "application/json", "if-match": String(held.version) };
  const body = JSON.stringify({ ...held.dashboard, title: "Growth and more" });
  expect(
    (await fetch(`${node.url}/v1/dashboards/growth`, { method: "PUT", headers, body })).ok,
  ).toBe(true);
  await page.getByRole("button", { name: "Save" }).click();
  const conflict = page.getByRole("dialog", { name: "Changed meanwhile" });
  await expect(conflict).toContainText("changed the title");
  await expect(conflict).toContainText("removed “Text”");
  await conflict.getByRole("button", { name: "Save both" }).click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("Growth and more");
  await expect(panels).toHaveCount(1);
  await page.getByRole("link", { name: "Edit" }).click();
  await page.getByRole("button", { name: "Versions" }).click();
  await page.getByRole("button", { name: "Go back to it" }).last().click();
  await expect(panels).toHaveCount(2);
  expect(wrong).toEqual([]);
});

test("pages that are sent by any property are proposed, and a note is on every chart", async ({
  page,
}) => {
  const node = await TestNode.started();
  try {
    await node.send(
      ["/home", "/home", "/about"].map((path) => ({ event: "page_view", page: path })) as never,
    );
    await page.goto(node.url);
    await expect(region(page, "Top pages").getByRole("listitem")).toHaveText([
      "/home67 %2",
      "/about33 %1",
    ]);
    const views = region(page, "Page view");
    await views.getByRole("button", { name: /^Note/ }).click();
    await page.getByPlaceholder("release 4.2").fill("release 5");
    await page.getByRole("button", { name: "Add the note" }).click();
    await expect(views.getByText("release 5", { exact: true })).toBeVisible();
    await expect(views.getByRole("figure")).toHaveAccessibleDescription(/A note at .*: release 5/);
  } finally {
    await node.remove();
  }
});

test("a link shows one dashboard to whoever has it, live, until it is ended", async ({
  page,
  browser,
}) => {
  const node = await TestNode.started();
  try {
    await node.send(seed.events);
    await page.goto(`${node.url}/keys`);
    await page.getByLabel("It may").selectOption("admin");
    await page.getByRole("button", { name: "Make it" }).click();
    await expect(page.getByText(/^tm_a_\w+$/)).toBeVisible();
    await page.getByRole("link", { name: "Overview", exact: true }).click();
    await page.goto(`${node.url}/?tz=UTC`);
    await page.getByRole("button", { name: "Share" }).click();
    await page.getByRole("button", { name: "Make a link" }).click();
    const link = (await page.getByText(/^http.*\/show\?.*#key=tm_q_\w+$/).textContent()) ?? "";

    expect(link).toContain("tz=UTC");
    const other = await (await browser.newContext()).newPage();
    await other.goto(link);
    await expect(other.getByTestId("error-rate")).toHaveText(seed.errorRate);
    await expect(region(other, "Top features").getByRole("listitem")).toHaveText(
      seed.features.map(({ shown }) => shown),
    );
    await expect(other.getByText("This could not be answered")).toHaveCount(0);
    await expect(other.getByRole("navigation")).toHaveCount(0);
    await expect(other.getByRole("button", { name: /^(Events|The events behind)/ })).toHaveCount(0);
    await page.getByRole("button", { name: "End it now" }).click();
    await expect(page.getByRole("list", { name: "Links that work" })).toHaveCount(0);
    await other.reload();
    await expect(
      other.getByRole("heading", { name: "This link does not work any more" }),
    ).toBeVisible();
  } finally {
    await node.remove();
  }
});

test("a PromQL panel shows the warnings of its answer", async ({ page, untouched }) => {
  const data = { title: "Typo", panels: [{ id: "a", kind: "promql", promql: "rate(typo[5m])" }] };
  await expect(await page.request.put(`${untouched.url}/v1/dashboards/typo`, { data })).toBeOK();
  await page.goto(`${untouched.url}/dashboards/typo`);
  await expect(page.getByRole("note")).toContainText("no event named typo");
});
