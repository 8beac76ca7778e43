// Tests alerts: following an incident from the overview to its cause, creating an alert from a
// panel, and adding a notification channel.
import AxeBuilder from "@axe-core/playwright";
import { complaints, expect, TestNode, test } from "../fixtures/node";

const MINUTE_MS = 60_000;
const DOMAINS = ["gmail.com", "outlook.com", "icloud.com", "yahoo.com"];

/**
 * One sign-up per mail provider per minute; mail to the first provider has been getting lost for 80
 * minutes.
 */
function events(nowMs: number) {
  const of = (event: string, ago: number, mail_domain: string) => ({
    event,
    event_id: `${event} ${ago} ${mail_domain}`,
    timestamp: new Date(nowMs - ago * MINUTE_MS).toISOString(),
    user_id: `${ago} ${mail_domain}`,
    country_code: ago % 3 ? "DE" : "US",
    properties: { mail_domain },
  });
  const minutes = Array.from({ length: 360 }, (_, ago) => ago);
  return minutes.flatMap((ago) =>
    DOMAINS.flatMap((domain) => [
      of("signup_started", ago, domain),
      ...(ago < 80 && domain === DOMAINS[0] ? [] : [of("signup_completed", ago, domain)]),
    ]),
  );
}

test("an incident is on the first page, and two clicks lead to its cause", async ({ page }) => {
  const wrong = complaints(page);
  const node = await TestNode.started();
  try {
    await node.send(events(Date.now()) as never);
    const rule = {
      query: { formula: "signup_completed / signup_started", over: "30m" },
      when: "< 90%",
      description: "People do not get through signing up.",
    };
    const headers = { "content-type": "application/json" };
    const at = `${node.url}/v1/alerts/signups`;
    expect((await fetch(at, { method: "PUT", headers, body: JSON.stringify(rule) })).ok).toBe(true);
    const firing = async () => (await (await fetch(`${node.url}/v1/incidents`)).json()).data.length;
    await expect.poll(firing).toBe(1);

    await page.goto(node.url);
    await expect(page.getByRole("link", { name: "Alerts 1 firing" })).toBeVisible();
    // The incident is listed under its chart and at the top of the page.
    await expect(page.getByRole("list", { name: "Incidents" }).first()).toContainText(
      "signups since",
    );
    await page.getByRole("list", { name: "Alerts that are firing" }).getByRole("link").click();
    const found = page.getByRole("list", { name: "What stands out" }).first();
    await expect(found).toContainText("mail_domain = gmail.com has no signup_completed any more");
    const { violations } = await new AxeBuilder({ page }).analyze();
    expect(violations.map((v) => `${v.id}: ${v.nodes.map((n) => n.html).join(" | ")}`)).toEqual([]);
    await found.getByRole("link", { name: "mail_domain = gmail.com" }).click();
    await expect(page.getByRole("list", { name: "Legend" })).toContainText("gmail.com");
    // The chart itself also shows the incident.
    await expect(page.getByRole("figure").first()).toHaveAccessibleDescription(
      /An incident of signups since/,
    );
    // The findings are stored with the incident, for the next person who opens it.
    await page.goto(`${node.url}/alerts`);
    await expect(page.getByRole("list", { name: "What stands out" }).first()).toContainText(
      "mail_domain = gmail.com",
    );

    // As after a restore.
    const silence = JSON.stringify({ why: "the old cluster tells of the same" });
    expect(
      (await fetch(`${node.url}/v1/alerts/*/silence`, { method: "POST", headers, body: silence }))
        .ok,
    ).toBe(true);
    await page.reload();
    const silenced = page.getByText(
      "Every alert is silenced until somebody ends it: the old cluster",
    );
    await expect(silenced).toBeVisible();
    await page.getByRole("button", { name: "End this silence" }).click();
    await expect(silenced).toHaveCount(0);
    expect(wrong).toEqual([]);
  } finally {
    await node.remove();
  }
});

test("a panel's bell makes an alert of what it shows, tried on the past", async ({
  page,
  untouched: node,
}) => {
  await page.goto(node.url);
  await page.getByRole("link", { name: /^Alert me: Error rate/ }).click();
  const form = page.getByRole("form", { name: "Alert" });
  await expect(form.getByRole("combobox", { name: "a metric", exact: true })).toHaveValue(
    "error_occurred",
  );
  await expect(form.getByLabel("as a share of")).toHaveValue("*");
  await expect(form.getByRole("status").first()).toContainText("In the last week");
  await form.getByRole("button", { name: "Save" }).click();
  await expect(page.getByRole("region", { name: "Alerts", exact: true })).toContainText(
    "error_occurred_high",
  );
});

test("an alert that cannot be judged yet says so, and a limit that works today is one click away", async ({
  page,
  untouched: node,
}) => {
  // An event that occurs in every hour: one per minute.
  const minutes = Array.from({ length: 180 }, (_, ago) => Date.now() - (ago + 1) * 60_000);
  const events = JSON.stringify(minutes.map((timestamp) => ({ event: "order_placed", timestamp })));
  const headers = { "content-type": "application/json" };
  expect((await fetch(`${node.url}/v1/events`, { method: "POST", headers, body: events })).ok).toBe(
    true,
  );
  await page.goto(`${node.url}/alerts?metric=order_placed`);
  const form = page.getByRole("form", { name: "Alert" });
  await expect(form.getByRole("status").first()).toContainText(
    "Needs a day of history: judged from",
  );
  await form.getByRole("button", { name: "Save" }).click();
  const list = page.getByRole("region", { name: "Alerts", exact: true });
  await expect(list).toContainText("Needs a day of history: judged from");
  await expect(page.getByRole("region", { name: "Incidents", exact: true })).toContainText(
    "There can be none of",
  );
  await list.getByRole("button", { name: "Use a limit that works today" }).click();
  await form.getByRole("button", { name: /^Use a limit that works today: less than/ }).click();
  await form.getByRole("button", { name: "Save" }).click();
  await expect(list).toContainText("All is well");
});

test("a channel is added where an alert needs it, and says at once that it takes nothing", async ({
  page,
  untouched,
}) => {
  await page.goto(`${untouched.url}/alerts?metric=page_view&limit=5`);
  const form = page.getByRole("form", { name: "Alert" });
  await form.getByRole("button", { name: "New channel" }).click();
  const channel = form.getByRole("group", { name: "New channel" });
  await channel.getByLabel("Address of an incoming webhook").fill("http://127.0.0.1:9/x");
  await channel.getByRole("button", { name: "Add it and send a test" }).click();
  await expect(channel.getByRole("status")).toContainText(
    "slack has not taken the test message: 127.0.0.1 is an address",
  );
  await expect(form.getByRole("checkbox", { name: "slack" })).toBeChecked();
  // The next input corrects this channel; with the name cleared, it replaces no existing channel.
  await channel.getByLabel("Address of an incoming webhook").fill("http://127.0.0.1:9/y");
  await expect(
    channel.getByRole("button", { name: "Replace slack and send a test" }),
  ).toBeEnabled();
  await channel.getByLabel("Name").fill("");
  await channel.getByRole("button", { name: "Add it and send a test" }).click();
  await expect(form.getByRole("checkbox", { name: "slack-2" })).toBeChecked();
});
