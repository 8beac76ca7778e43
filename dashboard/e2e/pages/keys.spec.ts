import { readFileSync } from "node:fs";
import { complaints, expect, TestNode, test } from "../fixtures/node";
import { seed } from "../fixtures/seed";

test("the first key is made on the page, which goes on with it; everybody else logs in and sees live numbers", async ({
  page,
  browser,
}) => {
  const node = await TestNode.started();
  try {
    await node.send(seed.events);
    await page.goto(`${node.url}/keys`);
    await page.getByLabel("It may").selectOption("admin");
    await page.getByRole("button", { name: "Make it" }).click();
    const key = (await page.getByText(/^tm_a_\w+$/).textContent()) ?? "";
    await expect(page.getByRole("table", { name: "Keys" })).toContainText(key.slice(5, 13));

    const other = await (await browser.newContext()).newPage();
    const wrong = complaints(other);
    await other.goto(node.url);
    const form = other.getByRole("form", { name: "Log in" });
    await form.getByLabel("Key").fill("tm_a_nonsense");
    await form.getByRole("button", { name: "Log in" }).click();
    await expect(form.getByRole("alert")).toHaveText(
      "this is not a valid key: a character is missing or wrong",
    );
    const live = other.waitForResponse(
      (answer) => answer.url().includes("/v1/live") && answer.ok(),
    );
    await form.getByLabel("Key").fill(key);
    await form.getByRole("button", { name: "Log in" }).click();
    await expect(other.getByTestId("active-users")).toHaveText(seed.activeUsers);
    expect((await live).url()).not.toContain("tm_a_");
    await other.goto(`${node.url}/explore?metric=page_view`);
    const download = other.waitForEvent("download");
    await other.getByRole("link", { name: "CSV" }).click();
    expect(readFileSync(await (await download).path(), "utf8")).toMatch(/^\uFEFFtime,count\r\n/);
    await other.getByRole("button", { name: "Log out" }).click();
    await expect(form).toBeVisible();
    expect(wrong).toEqual([]);
  } finally {
    await node.remove();
  }
});
