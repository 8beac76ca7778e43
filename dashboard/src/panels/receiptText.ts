// Describes a receipt in words: a summary line under each panel, and the details behind it.

import type { MetricQuery, Receipt } from "@tallymesh/react";
import { lacksOnlyCompared } from "../api/answers/completeness";
import type { Result } from "../api/answers/useAnswer";
import { filterInWords } from "../lib/filterText";
import { count, moment, number, percent, plusMinus } from "../lib/format";

export interface Told {
  asked: MetricQuery;
  receipt: Receipt;
}

/** Returns the receipts of the answers that have arrived. */
export const toldBy = (results: readonly Result[]): Told[] =>
  results.flatMap(({ asked, data }) => (data ? [{ asked, receipt: data.receipt }] : []));

/** Returns the shard counts of the answer to which the fewest shards contributed. */
const leastOf = (told: Told[]): Receipt["shards"] =>
  told.map((t) => t.receipt.shards).reduce((a, b) => (b.answered < a.answered ? b : a));

/** Largest error of each value that is not exact. */
function estimates(told: Told[]): [string, string][] {
  const errors = new Map<string, number>();
  for (const { receipt } of told) {
    for (const [name, error] of Object.entries(receipt.error)) {
      if (error > 0) errors.set(name, Math.max(error, errors.get(name) ?? 0));
    }
  }
  return [...errors].map(([name, error]) => [
    name,
    `${plusMinus(error)}${error >= 1 ? " (a value is too close to zero)" : ""}`,
  ]);
}

const largest = (told: Told[], of: (receipt: Receipt) => number) =>
  Math.max(...told.map((t) => of(t.receipt)));
const keptOf = (told: Told[]) => -largest(told, (r) => -r.sampled);
/** Formats a share above 0, which must not be rounded to nothing. */
const share = (value: number) => (value < 0.001 ? "< 0.1 %" : percent(value));
const millis = (ms: number) =>
  ms < 1 ? "under 1 ms" : ms < 10_000 ? `${number(ms)} ms` : `${Math.round(ms / 1_000)} s`;

export const isPartial = (told: Told[]): boolean => told.some((t) => !t.receipt.complete);

/** The gaps of all answers, each file once. */
const gapsOf = (told: Told[]) => [
  ...new Map(told.flatMap((t) => t.receipt.archived ?? []).map((g) => [g.restore, g])).values(),
];

const uncountedOf = (told: Told[]) => told.flatMap((t) => t.receipt.uncounted ?? []);

const lacksForgotten = (told: Told[]) => told.some((t) => t.receipt.lacks_forgotten);

const lostOf = (told: Told[]) => told.flatMap((t) => t.receipt.lost ?? []);

export function lostInWords(lost: NonNullable<Receipt["lost"]>, tz: string): string {
  const [from, to] = [Date.parse(lost.from), moment(Date.parse(lost.to), tz)];
  const time = from > 0 ? `from ${moment(from, tz)} to ${to}` : `before ${to}`;
  return `Events ${time} may be missing, because data was lost.`;
}

/** The receipt mentions it if an answer was cached for longer than this, in milliseconds. */
const OLD_MS = 5_000;

/**
 * Summarises all answers of a panel by the worst of them:
 * `complete · 16 of 16 shards · exact · 3 ms`.
 */
export function line(told: Told[]): string {
  const { asked, answered } = leastOf(told);
  const rounded = estimates(told).map(([name, error]) => `${name} ${error}`);
  const other = largest(told, (r) => r.other_share);
  const kept = keptOf(told);
  if (kept < 1)
    rounded.push(`${share(kept)} sampled${rounded.length ? ", which adds to the error" : ""}`);
  if (other > 0) rounded.push(`${share(other)} in __other__`);
  // A partial answer is never exact, however precise the available part is.
  if (rounded.length === 0 && !isPartial(told)) rounded.push("exact");
  const parts = [
    isPartial(told) ? "partial" : "complete",
    ...(gapsOf(told).length > 0 ? ["some is archived"] : []),
    ...(uncountedOf(told).length > 0 ? ["some was never counted"] : []),
    ...(lostOf(told).length > 0 ? ["data was lost"] : []),
    ...(lacksForgotten(told) ? ["without forgotten people"] : []),
    `${answered} of ${count(asked, "shard")}`,
    ...rounded,
    ...(told.some((t) => t.receipt.rounded) ? ["range rounded"] : []),
  ];
  const age = largest(told, (r) => r.cache_age_ms ?? 0);
  if (age >= OLD_MS) parts.push(`as of ${millis(age)} ago`);
  return [...parts, millis(largest(told, (r) => r.took_ms))].join(" · ");
}

/** Keeps `±` and `%` on the same line as their number. */
export const unbroken = (text: string): string =>
  text.replace(/ %|[±<] /g, (sign) => sign.replace(" ", "\u00a0"));

const STEPS: Record<string, string> = {
  "1m": "per minute",
  "1h": "per hour",
  "1d": "per day",
  "1w": "per week",
  "1mo": "per month",
};
const list = (words: string[]) => words.join(", ").replace(/, ([^,]*)$/, " and $1");

function question({ asked, receipt }: Told, tz: string): string {
  const { step, running, groupBy = [], filters = [] } = asked;
  const parts = [
    asked.formula ??
      `${list(asked.agg ?? ["count"])} of ${asked.metric === "*" ? "all events" : asked.metric}`,
  ];
  if (filters.length) parts.push(`where ${filters.map(filterInWords).join(" and ")}`);
  if (groupBy.length) parts.push(`by ${list(groupBy)}`);
  if (step) parts.push(STEPS[step] ?? `per ${step}`);
  if (running)
    parts.push(running === "total" ? "each with all before it" : `the average of ${running}`);
  const text = `${parts.join(", ")}, from ${moment(Date.parse(receipt.from), tz)} to ${moment(Date.parse(receipt.to), tz)}`;
  return text.charAt(0).toUpperCase() + text.slice(1);
}

function exactness(told: Told[]): string {
  const errors = list(estimates(told).map(([name, error]) => `${name} ${error}`));
  const kept = keptOf(told);
  if (kept < 1) {
    const sampled = `Only ${share(kept)} of the events were kept. Counts and sums are scaled up; users, people and sessions are not. Any figure may differ from that of all events.`;
    return errors ? `${sampled} On top of that: ${errors}.` : sampled;
  }
  if (errors) return `Estimated: ${errors}. All else is exact.`;
  return isPartial(told)
    ? "What was counted is exact."
    : "Exact: every event was counted, none was estimated.";
}

/** Says what partial answers lack. */
export function whyPartial(told: Told[]): string {
  const { asked, answered } = leastOf(told);
  const missing = asked - answered;
  if (missing > 0)
    return `${answered} of ${count(asked, "shard")} answered. What the other ${missing === 1 ? "one has" : `${missing} have`} counted is missing here.`;
  if (gapsOf(told).length > 0) return "Files were archived, and what they hold is missing here.";
  if (uncountedOf(told).length > 0)
    return "Events that arrived before the metric was defined are missing here.";
  if (lostOf(told).length > 0) return "Some of what was acknowledged may be missing.";
  const partial = told.map((t) => t.receipt).filter((receipt) => !receipt.complete);
  const ofRange = partial.filter((receipt) => !lacksOnlyCompared(receipt));
  const expired = (ofRange.length ? ofRange : partial).filter((receipt) => receipt.kept_since);
  if (expired.length === 0) {
    const either = ofRange.some((r) => r.compared) ? "this or the compared range" : "this range";
    return `Some of ${either} may be missing; the answer does not say why.`;
  }
  const time = ofRange.length ? "this range" : "the compared range";
  return expired.some((receipt) => receipt.sources.includes("raw"))
    ? `Raw events are needed for this, and ${time} reaches back further than they are kept (retention.raw).`
    : `Some of ${time} is older than what is kept (retention).`;
}

export interface Said {
  term: string;
  text: string;
}

/** What was asked, what was counted, how exact it is and how fresh. */
export function sentences(told: Told[], tz: string, isLive: boolean): Said[] {
  const { asked } = leastOf(told);
  const keptSince = told
    .flatMap(({ receipt }) => (receipt.lost ? [] : (receipt.kept_since ?? [])))
    .sort()
    .slice(-1);
  const expired = keptSince.map((since) => ({
    term: "Expired",
    text: `The data for this is only kept since ${moment(Date.parse(since), tz)}.`,
  }));
  const archived = gapsOf(told).map(({ from, to, restore, files }) => ({
    term: "Archived",
    text: `From ${moment(Date.parse(from), tz)} to ${moment(Date.parse(to), tz)}. To bring ${
      files > 1 ? `back the first of ${number(files)} files` : "it back"
    }: ${restore}`,
  }));
  const uncounted = uncountedOf(told).map(
    ({ metric, from, to, backfill }) =>
      `${metric} from ${moment(Date.parse(from), tz)} to ${moment(Date.parse(to), tz)}. To count the events that are still kept: ${backfill}`,
  );
  const lost = lostOf(told).map((one) => lostInWords(one, tz));
  const included =
    keptOf(told) < 1
      ? "Every event of that time that sampling kept"
      : "Every acknowledged event of that time";
  const forgotten = lacksForgotten(told)
    ? ["Events of people who were forgotten. Metrics still count them, so those can be higher."]
    : [];
  const counted = isPartial(told)
    ? whyPartial(told)
    : `${asked === 1 ? "The only shard" : `All ${asked} shards`} answered. ${included} is in it, once.`;
  const exact = [exactness(told)];
  const other = largest(told, (r) => r.other_share);
  if (other > 0) {
    exact.push(
      `${share(other)} of the events are beyond the limit of groups and stand in __other__.`,
    );
  }
  const age = largest(told, (r) => Math.max(r.freshness_ms ?? 0, r.cache_age_ms ?? 0));
  const fresh = `Shows what was acknowledged until ${millis(age)} before the answer. ${
    isLive ? "New events show at once." : "It is asked again every few seconds."
  }`;
  return [
    ...[...new Set(told.map((t) => question(t, tz)))].map((text) => ({ term: "Asked", text })),
    { term: "Counted", text: counted },
    ...expired,
    ...archived,
    ...[...new Set(uncounted)].map((text) => ({ term: "Not counted", text })),
    ...forgotten.map((text) => ({ term: "Left out", text })),
    ...[...new Set(lost)].map((text) => ({ term: "Lost", text })),
    { term: "Exactness", text: exact.join(" ") },
    { term: "Freshness", text: fresh },
  ];
}
