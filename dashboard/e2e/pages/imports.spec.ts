import { expect, TestNode, test } from "../fixtures/node";

test("taking back an import names the metrics that keep its events", async ({ page, request }) => {
  const node = await TestNode.started();
  try {
    const definitions = `${node.url}/v1/definitions`;
    const metric = { name: "by_mail", event: ["signup"] };
    await expect(await request.post(definitions, { data: metric })).toBeOK();
    const sent = { data: [{ event: "signup" }], headers: { "import-label": "march" } };
    await expect(await request.post(`${node.url}/v1/events`, sent)).toBeOK();
    await expect(await request.delete(`${definitions}/by_mail`)).toBeOK();

    await page.goto(`${node.url}/dead-letters`);
    await page.getByRole("button", { name: "Take back" }).click();
    const trial = page.getByRole("region", { name: "What would go" });
    await expect(trial).toContainText("may still be counted in by_mail");
    // This event was not shown, so it stays.
    await expect(await request.post(`${node.url}/v1/events`, sent)).toBeOK();
    await trial.getByRole("button", { name: "Take them back" }).click();
    await expect(page.getByRole("list", { name: "Taken back" })).toContainText(
      "1 event, gone; may still be counted in by_mail",
    );
  } finally {
    await node.remove();
  }
});
