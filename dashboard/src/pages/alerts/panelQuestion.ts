// What a panel shows, as a rule asks it.
import type { BoardPanel, Asked as Question } from "../../api/dashboards";
import { filtersOf, listOf } from "../boards/questions";
import { nameInFormula } from "../explore/question";

/** What somebody wants to hear of. */
export interface Asked {
  metric?: string | undefined;
  agg?: string | undefined;
  /** Another metric that it is a share of. */
  per?: string | undefined;
  formula?: string | undefined;
  promql?: string | undefined;
  /** Steps that people go through, and how much time they have. */
  funnel?: string | undefined;
  window?: string | undefined;
  /** What its value is called. */
  name?: string | undefined;
  filters?: string[];
  /** Where it begins to be wrong, and whether less than that is. */
  limit?: number | undefined;
  isLow?: boolean;
}

/** All that narrows a question: filters of the page, and of itself alone. */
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

/** All events of one name are that metric. */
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

/** As a formula has it: `sum(purchase{country_code:DE}, properties.amount)`. */
function written({ metric, agg, filters }: Figure): string {
  const name = metric === "*" ? metric : nameInFormula(metric);
  const only = filters.map((filter) => filter.replace(/[},]/g, "\\$&")).join(",");
  const of = only ? `${name}{${only}}` : name;
  if (agg === "count") return of;
  const [, aggregate = agg, field] = /^([^(]+)(?:\((.+)\))?$/.exec(agg) ?? [];
  return `${aggregate}(${of}${field ? `, ${nameInFormula(field)}` : ""})`;
}

/**
 * None of a text, which has no numbers. `shown` are the filters of the page. Groups are for the
 * chart: one alert is about all of them, unless somebody says otherwise.
 */
export function askedOf(panel: BoardPanel, shown: string[]): Asked | null {
  const asked = figuresOf(panel, shown);
  // In percent the line is drawn at a hundred times the value, which is what an alert compares.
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
