// Builds a panel's query: the stored one, combined with the page's range, zone, comparison and
// filters.
import { conditionOf, dimensionOf, type MetricQuery } from "@tallymesh/react";
import type { Asked, BoardPanel, Picture } from "../../api/dashboards";
import { filterInWords } from "../../lib/filterText";
import { nameInFormula, nameOfValue } from "../explore/question";
import { spoken } from "./proposal/eventRoles";

/** Splits a text at unescaped commas. Backslashes stay, because filters need theirs. */
export const splitList = (text = ""): string[] => text.match(/(?:\\.|[^\\,])+/gs) ?? [];

/** Accepts an array or a comma-separated string, in which `\,` is a literal comma. */
export const listOf = (value: string | string[] | undefined): string[] =>
  Array.isArray(value)
    ? value
    : splitList(value).map((item) => item.trim().replace(/\\(.)/gs, "$1"));

/** Returns a query's filters. A plain string is a single filter, even if it contains commas. */
export const filtersOf = ({ filter }: Asked): string[] =>
  typeof filter === "string" ? [filter] : (filter ?? []);

/** Returns the aggregates as written in the query, such as `sum(properties.amount)`. */
export const wantedBy = ({ agg }: Asked): string[] => (agg?.length ? listOf(agg) : ["count"]);

/** What the values of an answer are called. */
export const aggregatesOf = (asked: Asked): string[] =>
  asked.formula ? [asked.name || "value"] : wantedBy(asked).map(nameOfValue);

export function queryOf(asked: Asked): MetricQuery {
  const [groupBy, filters] = [listOf(asked.group_by), filtersOf(asked)];
  const { metric, formula, name, unit } = asked;
  return {
    metric,
    ...(formula
      ? { formula, ...(name ? { name } : {}), ...(unit ? { unit } : {}) }
      : { agg: wantedBy(asked) }),
    ...(groupBy.length ? { groupBy } : {}),
    ...(filters.length ? { filters } : {}),
    ...(asked.range ? { range: asked.range } : {}),
    ...(asked.compare ? { compare: asked.compare } : {}),
  };
}

/** Returns what a panel is drawn as. Shares of several groups have no picture over time. */
export function pictureOf({ picture, query, of }: BoardPanel): Picture {
  if (!listOf(query?.group_by).length) return picture ?? "line";
  const isOverTime = picture === "line" || picture === "bar";
  return !picture || (of && isOverTime) ? "ranking" : picture;
}

/**
 * Returns the query whose groups supply the values of a variable: that of the broadest panel, or
 * else of one that is known to have this dimension. A shared link allows no other query.
 */
export function widestOf(panels: readonly BoardPanel[], dimension: string): MetricQuery {
  const all = panels
    .flatMap(({ query, of }) => [of, query])
    .filter((asked): asked is Asked => asked !== undefined);
  const asked =
    all.find((asked) => asked.metric === "*" && !filtersOf(asked).length) ??
    all.find((asked) => listOf(asked.group_by).includes(dimension)) ??
    all[0];
  const { compare: _, ...question } = queryOf(asked ?? { metric: "*" });
  return question;
}

/** Rewrites a query for all events, filtered to one name, as a query for that name. */
export function namedBy(asked: Asked): Asked {
  const filters = filtersOf(asked);
  const names = filters.filter((filter) => dimensionOf(filter) === "event");
  const { how, isNot, values } = conditionOf(names[0] ?? "event:");
  const [name] = values;
  if (
    asked.metric !== "*" ||
    names.length !== 1 ||
    isNot ||
    how !== "is" ||
    values.length !== 1 ||
    !name
  )
    return asked;
  return { ...asked, metric: name, filter: filters.filter((filter) => filter !== names[0]) };
}

/** Writes one query divided by the other as a formula; null if a formula cannot express them. */
export function shareOf(asked: Asked, of: Asked): string | null {
  const terms = [asked, of].map((one) => {
    const { metric, filter } = namedBy(one);
    const [aggregate = "count", ...others] = wantedBy(one);
    const filters = typeof filter === "string" ? splitList(filter) : (filter ?? []);
    if (one.formula || others.length || filters.length > 1 || /[{}"\\]/.test(filters.join()))
      return null;
    const name = `${metric === "*" ? "*" : nameInFormula(metric)}${filters.length ? `{${filters[0]}}` : ""}`;
    if (aggregate === "count") return name;
    return /^(users|sessions|events)$/.test(aggregate) ? `${aggregate}(${name})` : null;
  });
  return terms.includes(null) ? null : terms.join(" / ");
}

const UNITS: Record<string, string> = {
  count: "",
  events: "",
  users: "Users of ",
  sessions: "Sessions of ",
};

/** `error_occurred`, `users of all events`: what is counted, in a few words. */
export function inWords(asked: Asked): string {
  if (asked.formula) return asked.name || asked.formula;
  const filters = filtersOf(asked);
  const named = filters
    .filter((filter) => /^event:[^|]+$/.test(filter))
    .map((filter) => filter.slice("event:".length));
  const others = filters.filter(
    (filter) => dimensionOf(filter) !== "event" && !/^!.*:$/.test(filter),
  );
  const what = asked.metric === "*" ? (named[0] ?? "all events") : asked.metric;
  const aggregate = wantedBy(asked)[0] ?? "count";
  if (
    asked.metric === "*" &&
    filters.length === 0 &&
    (aggregate === "users" || aggregate === "sessions")
  ) {
    return `all ${aggregate}`;
  }
  const unit =
    UNITS[aggregate] ?? `${aggregate.replace(/\((?:properties\.)?(.*)\)$/s, " of $1")} of `;
  return `${unit}${what}${others.length ? ` where ${others.map(filterInWords).join(" and ")}` : ""}`;
}

/** Returns a panel's title, generating one if it has none. */
export function titleOf(panel: BoardPanel): string {
  if (panel.title) return panel.title;
  if (panel.kind === "promql") return panel.promql ?? "PromQL";
  if (panel.kind === "sql") return "SQL";
  if (panel.kind === "text") return "Text";
  if (!panel.query) return panel.kind;
  const groups = listOf(panel.query.group_by);
  return spoken(
    `${inWords(panel.query)}${panel.of ? ` of ${inWords(panel.of)}` : ""}${groups.length ? ` by ${groups.join(", ")}` : ""}`,
  );
}
