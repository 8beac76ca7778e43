import AxeBuilder from "@axe-core/playwright";
import { complaints, expect, test } from "../fixtures/node";
import { seed } from "../fixtures/seed";

const of = (name: string) =>
  new Set(seed.events.filter((e) => e.event === name).map((e) => e.user_id)).size;

test("a funnel is of people, and says who is missing and why", async ({ page, untouched }) => {
  const wrong = complaints(page);
  await page.goto(`${untouched.url}/journeys?window=1h`);
  await expect(page.getByTestId("conversion")).toHaveText(seed.conversion);
  const lost = of("signup_started") - of("signup_completed");
  await page.getByRole("button", { name: `${lost} dropped out` }).click();
  const people = page.getByRole("list", { name: "People" }).locator("> li");
  await expect(people.first()).toContainText("signup_completed never came after signup_started.");
  await page.reload();
  await expect(people, "they are in the address").toHaveCount(20);
  expect(wrong).toEqual([]);
});

test("visits are counted, and told apart by where they came from", async ({ page, untouched }) => {
  const wrong = complaints(page);
  await page.goto(`${untouched.url}/journeys`);
  await page.getByRole("button", { name: "Visits" }).click();
  await expect(page.getByTestId("visits")).toContainText("Visits");
  const rows = page.getByRole("region", { name: "Visits by group" }).locator("tbody tr");
  await expect(rows.first()).toBeVisible();
  const shares = await rows.locator("td:nth-child(2) span").allTextContents();
  const sum = shares.reduce((sum, share) => sum + Number.parseFloat(share), 0);
  expect(Math.abs(sum - 100), `${shares}`).toBeLessThanOrEqual(shares.length);
  expect(wrong).toEqual([]);
});

test("a step is filtered and an event excluded; in any order, rows are numbers of steps", async ({
  page,
  node,
}) => {
  const wrong = complaints(page);
  await page.goto(`${node.url}/journeys?steps=["feature_used","signup_started"]`);
  const rows = page.getByRole("list", { name: "Steps" }).getByRole("listitem");
  await page.getByRole("button", { name: "Filter step 1" }).click();
  await page.getByRole("button", { name: "Dimension" }).click();
  await page.getByRole("option", { name: /^feature/ }).click();
  await page.getByRole("option", { name: /^export/ }).click();
  await expect(rows.first()).toHaveText(/feature_used \(feature is export\).*21 people/);
  await page.getByRole("button", { name: "Excluded: nothing" }).click();
  const asked = page.waitForResponse(/\/v1\/funnel\?.*exclude=error_occurred/);
  await page.getByRole("option", { name: "error_occurred" }).click();
  expect((await asked).ok()).toBe(true);
  await page.reload();
  await expect(page.getByRole("button", { name: "Excluded: error_occurred" })).toBeVisible();
  await expect(rows.first()).toContainText("feature is export");
  await page.getByLabel("Order of the steps").selectOption("any");
  await expect(rows).toContainText(["Any step", "All 2 steps"]);
  expect(wrong).toEqual([]);
});

test("a slow funnel is estimated until its first exact answer", async ({ page, node }) => {
  const exact = await (
    await fetch(`${node.url}/v1/funnel?steps=signup_started,signup_completed&window=1h`)
  ).json();
  const estimate = structuredClone(exact);
  estimate.data[0].conversion = 0.5;
  estimate.data[0].steps[0].people = 3_200;
  let answer = () => {};
  const answered = new Promise<void>((done) => {
    answer = done;
  });
  await page.route(/\/v1\/funnel\?/, async (route) => {
    const isEstimate = route.request().url().includes("sample=32");
    if (!isEstimate) await answered;
    await route.fulfill({ json: isEstimate ? estimate : exact });
  });
  await page.goto(`${node.url}/journeys?steps=["signup_started","signup_completed"]`);
  await expect(page.getByTestId("conversion")).toHaveText("≈ 50 %");
  await expect(page.getByText("Estimate from one person in 32")).toBeVisible();
  answer();
  await expect(page.getByTestId("conversion")).toHaveText(
    `${(100 * exact.data[0].conversion).toFixed(1)} %`,
  );
  await expect(page.locator("main")).not.toContainText(/≈|Estimate/);
});

test("only the funnel is compared; a return is an event of choice", async ({ page, node }) => {
  await page.goto(`${node.url}/journeys`);
  await expect(page.getByLabel("Compare with")).toBeVisible();
  await page.getByRole("button", { name: "Who comes back" }).click();
  await expect(page.getByLabel("Compare with")).toHaveCount(0);
  await page.getByRole("button", { name: "Then did: anything" }).click();
  const asked = page.waitForResponse(/\/v1\/retention\?.*return=login/);
  await page.getByRole("option", { name: "login" }).click();
  expect((await asked).ok()).toBe(true);
  await expect(page).toHaveURL(/return=login/);
});

test("paths go by a property, and have headings and a table", async ({ page, node }) => {
  await page.goto(`${node.url}/journeys?show=paths&start=feature_used`);
  await page.getByRole("button", { name: "By: event" }).click();
  await page.getByRole("option", { name: "feature" }).click();
  await page
    .getByRole("list", { name: "Step 1" })
    .getByRole("button", { name: /^search/ })
    .click();
  await expect(page.getByRole("heading", { name: /^Step 2 of \d+ picked/ })).toBeVisible();
  expect((await new AxeBuilder({ page }).include("main").analyze()).violations).toEqual([]);
  await page.getByRole("button", { name: "Table" }).press("Enter");
  await expect(
    page
      .getByRole("table", { name: "Paths" })
      .getByRole("row", { name: /^1 to 2 search/ })
      .first(),
  ).toBeVisible();
});
