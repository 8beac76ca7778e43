import { complaints, expect, TestNode, test } from "./fixtures/node";

/**
 * A member counts as unreachable once gossip has missed it for a while, which takes longer on a
 * busy machine.
 */
const NOTICED_WITHIN_MS = 45_000;

test("a member of a fleet that is not reached makes the light yellow, with its name, until it is back", async ({
  page,
}) => {
  test.setTimeout(240_000);
  const nodes = await TestNode.fleet(3);
  try {
    const [asked, , away] = nodes;
    if (!asked || !away) throw new Error("three nodes");
    const wrong = complaints(page);
    const health = async () => await (await fetch(`${asked.url}/health`)).json();
    // A busy machine may miss a member for a moment, also after the light was green.
    const everybodyIsReached = () =>
      expect
        .poll(async () => (await health()).unreached ?? [], { timeout: NOTICED_WITHIN_MS })
        .toEqual([]);
    const light = page.locator("[data-light]");
    await page.goto(asked.url);
    await expect(light).toHaveAttribute("data-light", "green", { timeout: NOTICED_WITHIN_MS });
    await expect(light.locator("[data-shape]")).toHaveAttribute("data-shape", "circle");
    await everybodyIsReached();

    await away.kill();
    const reason = "n3 is not reached; all 16 shards answer";
    await expect(light).toContainText(reason, { timeout: NOTICED_WITHIN_MS });
    await expect(light).toHaveAttribute("data-light", "yellow");
    await expect(light.locator("[data-shape]")).toHaveAttribute("data-shape", "triangle");
    await expect(page.getByRole("status").filter({ hasText: "Degraded" })).toBeVisible();
    const said = await health();
    expect([said.status, said.unreached]).toEqual(["ok", ["n3"]]);
    await expect(light).toHaveAccessibleName(`Degraded: ${reason}`);
    await light.hover();
    await expect(page.getByRole("tooltip")).toContainText(reason);
    await page.mouse.move(0, 400);

    await page.getByRole("link", { name: "Cluster" }).click();
    const takeovers = page
      .getByRole("list", { name: "Takeovers, the latest first" })
      .getByRole("listitem");
    const lost = takeovers.filter({ hasText: "n3 was lost" });
    await expect(lost).toHaveCount(1);
    await expect(lost).toContainText(/n[12] took over \d+ shards?/);
    await expect(lost.getByTestId("gap")).toHaveText(/^[\d,]+ ms$/);

    await away.start(NOTICED_WITHIN_MS);
    await expect(light).toHaveAttribute("data-light", "green", { timeout: NOTICED_WITHIN_MS });
    await expect(light).toContainText("All 16 shards of n1 answer");
    await everybodyIsReached();
    expect(wrong).toEqual([]);
  } finally {
    await Promise.all(nodes.map((node) => node.remove()));
  }
});
