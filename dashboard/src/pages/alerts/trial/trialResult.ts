// Explains a trial's result: why it has no incidents, and when its data begins.
import type { Rule, Tried } from "../../../api/alerts";

export interface Limit {
  value: number;
  isBeyond: (value: number) => boolean;
}

/** The number that a rule compares with, if it does. */
export function limitOf(when: string): Limit | null {
  const found = /^([<>])(=?)\s*([\d._]+)(%?)$/.exec(when.trim());
  if (!found) return null;
  const value = Number((found[3] ?? "").replaceAll("_", "")) / (found[4] ? 100 : 1);
  const isOver = (is: number) => (found[1] === ">" ? is > value : is < value);
  return { value, isBeyond: (is) => isOver(is) || (found[2] === "=" && is === value) };
}

/** Whether the value is derived from several numbers, and so subject to random noise. */
export const isShare = ({ query }: Rule): boolean =>
  query.per !== undefined || Boolean(query.formula || query.funnel);

/**
 * Whether there was no data to try the rule on yet. An empty PromQL result means that all was well.
 */
export const isUntried = ({ lines }: Tried, { query }: Rule): boolean =>
  lines.length === 0 && !query.promql;

export interface Silence {
  why: string;
  /** A longer period, with more events in it, would be more conclusive. */
  isTooShort: boolean;
}

/** Explains why the alert would not have fired, when the chart suggests that it should have. */
export function silenceOf(tried: Tried, rule: Rule): Silence | null {
  if (tried.incidents.length || tried.lines.length === 0 || tried.young) return null;
  const limit = limitOf(rule.when);
  const isCrossed = tried.lines.some(({ values }) =>
    values.some((value) => value !== null && limit?.isBeyond(value)),
  );
  if (!isCrossed) return null;
  if (!isShare(rule)) {
    const isAtOnce = !rule.for || rule.for === "0s";
    const least = isAtOnce ? "of too few events" : `never for ${rule.for}`;
    return { why: `It was beyond the limit at times, but ${least}.`, isTooShort: false };
  }
  const why = `It was beyond the limit at times, but of the few events within ${rule.query.over} that may be chance.`;
  return { why, isTooShort: /^\d{1,2}m$/.test(rule.query.over) };
}

/** A fixed threshold, which can be evaluated now, while a change cannot be yet. */
export interface Fixed {
  way: "<" | ">";
  amount: string;
  over: "1h";
}

const isRise = (when: string) => /^\s*rose/.test(when);

/**
 * Returns the same query by the hour, with a condition that never fires, to help find a threshold.
 */
export const byHourOf = (rule: Rule): Rule => ({
  ...rule,
  query: { ...rule.query, over: "1h" },
  when: isRise(rule.when) ? "> 999999999999999" : "< 0",
  for: "0s",
});

/**
 * Suggests a threshold beyond the most extreme hour so far, by the rule's percentage. Returns null
 * if there is no complete hour yet.
 */
export function fixedOf({ lines, step_s }: Tried, when: string): Fixed | null {
  const share = Number(/([\d.]+)%/.exec(when)?.[1] ?? 20) / 100;
  const hours = lines.flatMap(({ values }) => {
    const first = values.findIndex((value) => value !== null && value > 0);
    // Skip the first hour: until it is complete, its value only rises.
    return first < 0
      ? []
      : values.slice(first + Math.ceil(3_600 / step_s)).filter((value) => value !== null);
  });
  if (hours.length === 0) return null;
  const limit = isRise(when) ? Math.max(...hours) * (1 + share) : Math.min(...hours) * (1 - share);
  const amount = Number(limit.toPrecision(2));
  return amount > 0 ? { way: isRise(when) ? ">" : "<", amount: String(amount), over: "1h" } : null;
}

/** Trims the time before the first value from a trial. */
export function fromFirst(tried: Tried): Tried {
  const first = Math.min(
    ...tried.lines
      .map(({ values }) => values.findIndex((value) => value !== null))
      .filter((at) => at >= 0),
  );
  if (!Number.isFinite(first) || first === 0) return tried;
  const cut = <T>(values: T[]) => values.slice(first);
  const lines = tried.lines.map((line) => ({
    ...line,
    values: cut(line.values),
    expected: cut(line.expected),
  }));
  return {
    ...tried,
    from: new Date(Date.parse(tried.from) + first * tried.step_s * 1_000).toISOString(),
    lines,
  };
}
