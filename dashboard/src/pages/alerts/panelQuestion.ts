// Converts a panel into the query of an alert rule.
import type { BoardPanel, Asked as Question } from "../../api/dashboards";
import { filtersOf, listOf } from "../boards/questions";
import { nameInFormula } from "../explore/question";

/** The query to alert on. */
export interface Asked {
  metric?: string | undefined;
  agg?: string | undefined;
  /** The denominator metric, for a share. */
  per?: string | undefined;
  formula?: string | undefined;
  promql?: string | undefined;
  /** The steps of a funnel, and the time allowed to complete them. */
  funnel?: string | undefined;
  window?: string | undefined;
  /** What its value is called. */
  name?: string | undefined;
  filters?: string[];
  /** The threshold, and whether values below it are the bad ones. */
  limit?: number | undefined;
  isLow?: boolean;
}

/** Returns all filters of a query: the page's and its own. */
export const narrowedBy = ({
  filter = [],
  only = [],
}: {
  filter?: string[] | undefined;
  only?: string[] | undefined;
}): string[] => [...filter, ...only];

interface Figure {
  metric: string;
  agg: string;
  filters: string[];
}

/** A query for all events, filtered to one name, becomes a query for that metric. */
function figureOf(asked: Question): Figure {
  const filters = filtersOf(asked);
  const agg = listOf(asked.agg)[0] ?? "count";
  const named = filters.filter((filter) => /^event:[^|\\*]+$/.test(filter));
  const [only, ...others] = named;
  if (asked.metric !== "*" || !only || others.length) return { metric: asked.metric, agg, filters };
  return {
    metric: only.slice("event:".length),
    agg,
    filters: filters.filter((filter) => filter !== only),
  };
}

/** Writes a figure in formula syntax: `sum(purchase{country_code:DE}, properties.amount)`. */
function written({ metric, agg, filters }: Figure): string {
  const name = metric === "*" ? metric : nameInFormula(metric);
  const only = filters.join(",").replace(/\}/g, "\\}");
  const of = only ? `${name}{${only}}` : name;
  if (agg === "count") return of;
  const [, aggregate = agg, field] = /^([^(]+)(?:\((.+)\))?$/.exec(agg) ?? [];
  return `${aggregate}(${of}${field ? `, ${nameInFormula(field)}` : ""})`;
}

/**
 * Returns a panel's alert query, or null for a text panel. `shown` holds the page's filters.
 * Grouping is dropped: by default one alert covers all groups.
 */
export function askedOf(panel: BoardPanel, shown: string[]): Asked | null {
  const asked = figuresOf(panel, shown);
  // With unit `%`, the threshold is drawn at 100 times the raw value that an alert compares.
  const scale = panel.query?.formula && panel.query.unit === "%" ? 100 : 1;
  const limit = panel.threshold === undefined ? {} : { limit: panel.threshold / scale };
  return asked && { ...asked, ...limit, ...(panel.good === "up" ? { isLow: true } : {}) };
}

function figuresOf({ kind, promql, query, of, title }: BoardPanel, shown: string[]): Asked | null {
  if (kind === "promql") return promql?.trim() ? { promql, name: title } : null;
  if (kind !== "query" || !query) return null;
  if (query.formula) {
    return {
      formula: query.formula,
      name: query.name || title,
      filters: [...filtersOf(query), ...shown],
    };
  }
  const figure = figureOf(query);
  if (!of)
    return { metric: figure.metric, agg: figure.agg, filters: [...figure.filters, ...shown] };
  const whole = figureOf(of);
  const isPlain = figure.filters.length + whole.filters.length === 0 && figure.agg === whole.agg;
  if (isPlain) return { metric: figure.metric, agg: figure.agg, per: whole.metric, filters: shown };
  return { formula: `${written(figure)} / ${written(whole)}`, name: title, filters: shown };
}
