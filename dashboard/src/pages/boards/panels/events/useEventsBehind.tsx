// Opens the events behind a panel's point, bar or row, over the page, which stays as it is.
import type { Row } from "@tallymesh/react";
import { lazy, Suspense, useState } from "react";
import { isShown } from "../../../../api/client/session";
import type { ChartProps } from "../../../../charts/model";
import type { PanelView } from "../../../../panels/usePanel";
import type { Source } from "./sources";
import { type Behind, stepAt } from "./span";

const EventsDialog = lazy(() => import("./EventsDialog"));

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
    answer: { receipt: Behind["read"]; data?: Row[] } | undefined,
  ): Pick<ChartProps, "onEvents"> =>
    open
      ? {
          onEvents: (startMs, series) =>
            open(sources, {
              key: series?.key,
              step: startMs === undefined ? undefined : stepAt(startMs, stepMs, answer?.data),
              read: answer?.receipt,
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
