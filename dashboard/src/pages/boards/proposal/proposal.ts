// Generates dashboards: from the incoming events, or from templates for common kinds of product.
import { filterFor } from "@tallymesh/react";
import type { Asked, BoardPanel, Dashboard, Picture } from "../../../api/dashboards";
import type { Metric } from "../../../api/metrics/metrics";
import { COLUMNS } from "../layout";
import type { Arrivals, Sample } from "./arrivals";
import {
  errorsOf,
  featureOf,
  orderOf,
  type Pair,
  pageOf,
  pairsOf,
  requestErrorsOf,
  requestOf,
  signUpOf,
  spoken,
  startOf,
} from "./eventRoles";
import { featureMetric } from "./featureMetric";

type Content = Omit<BoardPanel, "x" | "y" | "w" | "h" | "kind">;

/** Maximum number of panels in a first proposal: more would not be an overview. */
const PANELS_MAX = 8;
/** More values than this are a list, not parts of a whole. */
const PARTS_MAX = 12;

/** Properties that say which page, product or address it was, the best first. */
const PAGES = ["page", "path", "pathname", "$pathname", "url", "$current_url", "screen", "title"];
const PRODUCTS = ["product", "product_name", "item", "sku", "product_id", "category"];
const ADDRESSES = ["endpoint", "route", "path", "url", "method"];
/** Properties that select one of several products or sites. */
const CHOICES = ["product", "app", "site", "platform", "source"];

const every = (filter: string[] = [], agg?: string[]): Asked => ({
  metric: "*",
  ...(agg ? { agg } : {}),
  ...(filter.length ? { filter } : {}),
});
const ofEvents = (...names: string[]): Asked => every([filterFor("event", ...names)]);
const set = (dimension: string) => `!${filterFor(dimension, null)}`;

const active: Content = {
  id: "active-users",
  title: "Active users now",
  picture: "now",
  query: every([], ["users", "sessions"]),
};
const users: Content = {
  id: "users",
  title: "Users",
  picture: "line",
  query: every([], ["users"]),
};
const events: Content = {
  id: "events",
  title: "Events",
  picture: "line",
  query: { ...every(), group_by: ["event"], top: 5 },
};
const topEvents: Content = {
  id: "top-events",
  title: "Top events",
  picture: "ranking",
  query: { ...every([], ["count", "users"]), group_by: ["event"] },
};

const conversion = ({ what, begun, done }: Pair): Content => ({
  id: `conversion-${what}`.replace(/[^\w-]+/g, "-"),
  title: /^sign[ _]?up$/i.test(what) ? "Sign-up funnel" : `${spoken(what)} funnel`,
  picture: "bar",
  query: ofEvents(done),
  of: ofEvents(begun),
  good: "up",
});

const errors = (names: string[], of: Asked = every()): Content => ({
  id: "error-rate",
  title: "Error rate",
  picture: "line",
  query: ofEvents(...names),
  of,
  threshold: 0.01,
  good: "down",
});

/** Adoption: who uses it, of all who were there, and how that has changed since last week. */
const features = (names: readonly string[], metrics: readonly Metric[]): Content => {
  const event = featureOf(names) ?? "feature_used";
  const { metric, dimension } = featureMetric(metrics, event) ?? {
    metric: event,
    dimension: "feature",
  };
  return {
    id: "top-features",
    title: "Top features",
    picture: "ranking",
    query: {
      metric,
      agg: ["users"],
      group_by: [dimension],
      filter: [set(dimension)],
      compare: "week",
    },
    of: every([], ["users"]),
  };
};

const top = (id: string, title: string, metric: string, dimension: string): Content => ({
  id,
  title,
  picture: "ranking",
  query: { metric, agg: ["count", "users"], group_by: [dimension], filter: [set(dimension)] },
});

const overTime = (
  id: string,
  title: string,
  metric: string,
  agg?: string[],
  picture: Picture = "line",
): Content => ({
  id,
  title,
  picture,
  query: { metric, ...(agg ? { agg } : {}) },
});

const partsBy = (id: string, title: string, dimension: string): Content => ({
  id,
  title,
  picture: "ring",
  query: { ...every([set(dimension)]), group_by: [dimension] },
});

/** Lays out panels in order, two per row. */
function laidOut(panels: readonly Content[]): BoardPanel[] {
  const w = COLUMNS / 2;
  return panels.map((panel, i) => ({
    ...panel,
    kind: "query",
    x: (i % 2) * w,
    y: Math.floor(i / 2) * 4,
    w,
    h: 4,
  }));
}

const known = (sample: Sample | undefined, names: readonly string[]) =>
  names.find((name) => (sample?.values[name] ?? 0) > 0);

/** Returns the properties with several values, which are worth ranking. */
const saidBy = (sample: Sample | undefined): string[] =>
  Object.entries(sample?.values ?? {})
    .filter(
      ([name, count]) =>
        count > 1 &&
        count <= PARTS_MAX &&
        !["source", "device_type", "country_code"].includes(name),
    )
    .map(([name]) => name);

/** Proposes a first dashboard for the events that a team sends. */
export function proposed({ names, samples, metrics }: Arrivals): Dashboard {
  const sampleOf = (name: string | undefined) => samples.find(({ event }) => event === name);
  const most = (dimension: string) =>
    Math.max(0, ...samples.map(({ values }) => values[dimension] ?? 0));
  const [page, order, request] = [pageOf(names), orderOf(names), requestOf(names)];
  const pageBy = known(sampleOf(page), PAGES);
  const addressBy = known(sampleOf(request), ADDRESSES);
  const productBy = known(sampleOf(order), PRODUCTS);
  const wrong = errorsOf(names);
  const [frequent] = names;
  // For an event without a known role, use its most informative property.
  const [said] = saidBy(sampleOf(frequent));
  const panels: (Content | false | undefined)[] = [
    samples.some(({ hasPeople }) => hasPeople) && active,
    ...pairsOf(names).slice(0, 2).map(conversion),
    featureOf(names) !== undefined && features(names, metrics),
    page !== undefined && pageBy !== undefined && top("top-pages", "Top pages", page, pageBy),
    order !== undefined &&
      sampleOf(order)?.hasValue === true &&
      overTime("revenue", "Revenue", order, ["sum"], "bar"),
    order !== undefined &&
      productBy !== undefined &&
      top("top-products", "Top products", order, productBy),
    wrong.length > 0 && errors(wrong),
    request !== undefined &&
      addressBy !== undefined &&
      top("top-requests", "Top requests", request, addressBy),
    names.length > 1
      ? events
      : frequent !== undefined && overTime("events", spoken(frequent), frequent),
    names.length > 1 && topEvents,
    frequent !== undefined &&
      said !== undefined &&
      frequent !== page &&
      top("top-said", `${spoken(frequent)} by ${said}`, frequent, said),
    most("country_code") > 1 && partsBy("countries", "Countries", "country_code"),
    most("source") > 1 && partsBy("sources", "Sources", "source"),
    most("device_type") > 1 && partsBy("devices", "Devices", "device_type"),
  ];
  const choice = CHOICES.find((name) => most(name) > 1 && most(name) <= PARTS_MAX);
  return {
    title: "Overview",
    panels: laidOut(
      panels.filter((panel) => panel !== false && panel !== undefined).slice(0, PANELS_MAX),
    ),
    ...(choice ? { variables: [{ label: spoken(choice), dimension: choice }] } : {}),
  };
}

export const TEMPLATES = {
  site: { title: "Web site", about: "Visitors, pages, where they come from" },
  saas: { title: "SaaS", about: "Active users, sign-ups, adoption of features, errors" },
  shop: { title: "Shop", about: "Revenue, orders, checkout, products" },
  api: { title: "API", about: "Requests, errors, slow answers, addresses" },
} as const;
export type Template = keyof typeof TEMPLATES;

/**
 * Fills in a template with the team's own event names where they exist, or else with suggested
 * ones.
 */
export function fromTemplate(template: Template, { names, samples, metrics }: Arrivals): Dashboard {
  const sampleOf = (name: string) => samples.find(({ event }) => event === name);
  /** `end` completes the start if no event is named after it, as `purchase` does a checkout. */
  const pair = (what: string, spelt: RegExp, end: string | undefined): Pair =>
    pairsOf(names).find((one) => spelt.test(one.what)) ?? {
      what,
      begun: startOf(names, spelt) ?? `${what}_started`,
      done: end ?? `${what}_completed`,
    };
  const orSuggested = (found: string[]) => (found.length ? found : ["error_occurred"]);
  const page = pageOf(names) ?? "page_view";
  const order = orderOf(names) ?? "purchase";
  const request = requestOf(names) ?? "api_request";
  const pages = top("top-pages", "Top pages", page, known(sampleOf(page), PAGES) ?? "page");
  const countries = partsBy("countries", "Countries", "country_code");
  const panels: Record<Template, Content[]> = {
    site: [
      active,
      overTime("views", "Page views", page),
      pages,
      countries,
      users,
      partsBy("sources", "Sources", "source"),
    ],
    saas: [
      active,
      conversion(pair("signup", /^sign[ _]?up/i, signUpOf(names))),
      features(names, metrics),
      errors(orSuggested(errorsOf(names))),
      users,
      topEvents,
    ],
    shop: [
      overTime("revenue", "Revenue", order, ["sum"], "bar"),
      overTime("orders", "Orders", order, ["count"], "bar"),
      conversion(pair("checkout", /^checkout/i, orderOf(names))),
      top(
        "top-products",
        "Top products",
        order,
        known(sampleOf(order), PRODUCTS) ?? saidBy(sampleOf(order))[0] ?? "product",
      ),
      active,
      countries,
    ],
    api: [
      overTime("requests", "Requests", request),
      errors(orSuggested(requestErrorsOf(names)), ofEvents(request)),
      overTime("slow", "Slowest 5 % (value)", request, ["p95", "p50"]),
      top(
        "top-requests",
        "Top requests",
        request,
        known(sampleOf(request), ADDRESSES) ?? "endpoint",
      ),
    ],
  };
  return { title: TEMPLATES[template].title, panels: laidOut(panels[template]) };
}
