// Opens the events behind a panel's point, bar or row, over the page, which stays as it is.
import { filterFor, type Row } from "@tallymesh/react";
import { lazy, Suspense, useState } from "react";
import { isShown } from "../../../../api/client/session";
import type { Asked } from "../../../../api/dashboards";
import type { ChartProps } from "../../../../charts/model";
import type { PanelView } from "../../../../panels/usePanel";
import { groupLabel } from "../../../explore/question";
import { inWords, listOf, queryOf } from "../../questions";
import type { Behind, Source } from "./EventsDialog";

const EventsDialog = lazy(() => import("./EventsDialog"));

/** Matches one input of a formula as an answer names it: `sum(purchase{plan:pro}, value)`. */
const TERM = /^(?:[\w.]+\()?(?:"((?:[^"\\]|\\.)*)"|([^{,)]+))(?:\{(.*)\})?/s;

/**
 * Returns the events that a query counts, within `group` if one is given. A formula has a source
 * for each of its inputs, which `row` of its answer names.
 */
export function sourcesOf(key: string, asked: Asked, row?: Row, group?: Row["group"]): Source[] {
  const { formula, ...query } = queryOf(asked);
  const ofGroup = Object.entries(group ?? {}).map(([name, value]) => filterFor(name, value));
  const source = (label: string, metric: string, own: string[] = []): Source => ({
    key,
    label: ofGroup.length ? `${label}: ${groupLabel(group)}` : label,
    query: { ...query, metric, filters: [...(query.filters ?? []), ...own, ...ofGroup] },
  });
  if (!formula) return [source(inWords({ ...asked, agg: ["count"] }), asked.metric)];
  const terms = Object.keys(row?.values ?? {}).filter((name) => name !== (asked.name || "value"));
  return terms.map((term) => {
    const [, quoted, plain = "*", filters] = TERM.exec(term) ?? [];
    return source(term, quoted?.replace(/\\(.)/g, "$1") ?? plain, listOf(filters));
  });
}

export function useEventsBehind(panel: PanelView) {
  const [behind, setBehind] = useState<Behind | null>(null);
  // A shared link only allows the dashboard's own queries.
  const open = isShown()
    ? undefined
    : (sources: Source[], more: Omit<Behind, "sources"> = {}) => {
        const all = sources.map((source) => ({ ...source, query: panel.inView(source.query) }));
        // A click on a bar also reaches the chart around it, which knows less.
        if (all.length) setBehind((first) => first ?? { sources: all, ...more });
      };
  /** The props of a chart whose series have the keys of `sources`; the first is the default. */
  const ofChart = (
    sources: Source[],
    stepMs: number,
    read: Behind["read"],
  ): Pick<ChartProps, "onEvents"> =>
    open
      ? {
          onEvents: (startMs, series) =>
            open(sources, {
              key: series?.key,
              step: startMs === undefined ? undefined : { startMs, stepMs },
              read,
            }),
        }
      : {};
  const dialog = behind ? (
    <Suspense>
      <EventsDialog behind={behind} onClose={() => setBehind(null)} />
    </Suspense>
  ) : null;
  return { open, ofChart, dialog };
}
