// Sends made-up events for the last day, the way a service would send real ones. Usage:
// `npm run seed -- --count 50000 --source web`
import { parseArgs } from "node:util";
import { tallymesh } from "./dist/node.js";

const DAY_MS = 86_400_000;
/** Events that are sent before their answers are waited for. */
const AT_ONCE = 10_000;
const PAGES = ["/", "/pricing", "/docs", "/blog", "/app"];
const FEATURES = ["export", "search", "share", "import", "comment"];
/** Countries by how many come from there. */
const COUNTRIES = ["US", "US", "US", "GB", "DE", "DE", "FR", "IN", "BR", "JP"];

const usage = `Usage: npm run seed -- [--count 50000] [--source web] [--url http://127.0.0.1:7070] [--key KEY]`;
const options = {
  count: { type: "string" },
  source: { type: "string" },
  url: { type: "string" },
  key: { type: "string" },
};

function read() {
  try {
    const { count = "50000", source = "web", ...where } = parseArgs({ options }).values;
    if (!/^[1-9]\d{0,8}$/.test(count))
      throw new Error(`--count ${count}: send a whole number from 1`);
    return { count: Number(count), source, ...where };
  } catch (error) {
    console.error(`${error.message}\n${usage}`);
    process.exit(2);
  }
}

const pick = (list) => list[Math.floor(Math.random() * list.length)];

/** Visits, one after the other, for ever; others at each run. */
function* visits() {
  const run = Date.now().toString(36);
  for (let n = 0; ; n++) {
    const visit = `${run}-${n}`;
    const who = {
      session_id: `visit-${visit}`,
      user_id: Math.random() < 0.6 ? `u${Math.floor(Math.random() ** 2 * 5_000)}` : undefined,
      anonymous_id: `visitor-${visit}`,
      device_type: pick(["desktop", "desktop", "mobile", "mobile", "tablet"]),
      country_code: pick(COUNTRIES),
    };
    let at = Date.now() - Math.random() * DAY_MS;
    const fields = (more) => {
      at = Math.min(at + Math.random() * 60_000, Date.now());
      return { ...who, timestamp: Math.round(at), ...more };
    };
    for (let view = Math.random() * 5; view > 0; view--)
      yield ["page_view", { page: pick(PAGES) }, fields()];
    if (who.user_id) yield ["feature_used", { feature: pick(FEATURES) }, fields()];
    else if (Math.random() < 0.3) {
      yield ["signup_started", {}, fields()];
      if (Math.random() < 0.4)
        yield ["signup_completed", { plan: pick(["free", "team"]) }, fields()];
    }
    if (Math.random() < 0.05)
      yield ["purchase", { plan: "team" }, fields({ value: pick([12.5, 49, 99]) })];
    if (Math.random() < 0.03) yield ["error_occurred", { kind: "timeout" }, fields()];
  }
}

const { count, ...where } = read();
const sum = { accepted: 0, duplicates: 0, rejected: 0 };
const tally = tallymesh({
  ...where,
  onAnswer: (answer) => {
    sum.accepted += answer.count;
    sum.duplicates += answer.duplicates;
    sum.rejected += answer.rejected.length;
  },
});

const started = performance.now();
let sent = 0;
for (const event of visits()) {
  tally.track(...event);
  sent++;
  if ((sent % AT_ONCE === 0 || sent === count) && !(await tally.flush())) {
    console.error("not all events were counted: is a node running (`tallymesh serve`, or --url)?");
    process.exit(3);
  }
  if (sent === count) break;
}
const seconds = (performance.now() - started) / 1_000;
const number = (n) => Math.round(n).toLocaleString("en");
console.log(
  `${number(sent)} events in ${seconds.toFixed(1)} s (${number(sent / seconds)}/s): ` +
    `${number(sum.accepted)} accepted, ${number(sum.duplicates)} duplicates, ${number(sum.rejected)} rejected`,
);
