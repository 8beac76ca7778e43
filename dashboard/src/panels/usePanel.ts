// Combines a panel's own query with the page's range, zone, comparison and filters.
import { dimensionOf, type MetricQuery, Problem } from "@tallymesh/react";
import { useState } from "react";
import type { Result } from "../api/answers/useAnswer";
import { useView } from "../search/useView";
import { comparedWith, endsNow, timeOf } from "../search/view";

/**
 * The panel's own `compare` is used unless the page sets one. Its own `range` replaces the page's,
 * for all of its queries.
 */
export function usePanel(
  ofPanel: { compare?: string | undefined; range?: string | undefined } = {},
) {
  const { view: ofPage, tz, set, addFilter, removeFilter } = useView();
  const { range } = ofPanel;
  const view = range ? { ...ofPage, range, from: undefined, to: undefined } : ofPage;
  const [dropped, setDropped] = useState<string[]>([]);
  const all = view.filter ?? [];
  const filters = all.filter((f) => !dropped.includes(f));
  const compare = view.compare ?? ofPanel.compare;
  const inView = (own: MetricQuery): MetricQuery => {
    const held = [...(own.filters ?? []), ...filters];
    return {
      ...(own.range ? {} : timeOf(view)),
      tz,
      ...own,
      ...(compare ? { compare } : {}),
      ...(held.length ? { filters: held } : {}),
    };
  };
  return {
    view,
    tz,
    set,
    addFilter,
    removeFilter,
    inView,
    filters,
    /**
     * Filters of the page that this panel is shown without, because its metric has no such
     * dimension.
     */
    withoutFilters: all.filter((f) => dropped.includes(f)),
    dropFilter: (filter: string) => setDropped((old) => [...old, filter]),
    isRelative: endsNow(view),
    comparedWith: comparedWith(compare),
  };
}
export type PanelView = ReturnType<typeof usePanel>;

/** Returns the filter that the metric does not support, if that is why the query failed. */
export function foreignFilter(
  results: readonly Pick<Result, "error" | "data">[],
  filters: readonly string[],
): string | null {
  for (const { error, data } of results) {
    if (data || !(error instanceof Problem) || error.body.code !== "unknown_dimension") continue;
    const named = filters.find((f) => error.message.includes(`no dimension \`${dimensionOf(f)}\``));
    return named ?? filters[0] ?? null;
  }
  return null;
}
