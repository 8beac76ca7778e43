// A dashboard panel that shows which share of the people who begin something also finish it. It
// follows each person, whereas other share panels just divide one count by another. It falls back
// to that division if the funnel is unavailable, and for visitors with a shared link.
import { useEffect } from "react";
import { useTogether } from "../../api/answers/completeness";
import { useAnswer } from "../../api/answers/useAnswer";
import { isGuest } from "../../api/client/session";
import type { Asked } from "../../api/dashboards";
import { HEAVY_MS, useFunnel } from "../../api/journeys/funnel";
import { stepOf } from "../../api/journeys/steps";
import { openFrom } from "../../charts/axis";
import { Chart } from "../../charts/Chart";
import { SERIES_COLORS, type Series } from "../../charts/model";
import { number, percent } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { PanelBody } from "../../panels/PanelBody";
import { Skeleton } from "../../panels/states";
import { usePanel } from "../../panels/usePanel";
import { rangeMs, rowsFor, STEP_MS, zoomOf } from "../../search/view";
import { sourcesOf } from "../boards/panels/events/sources";
import { useEventsBehind } from "../boards/panels/events/useEventsBehind";
import { eventOf, type Shown } from "../boards/panels/pictureProps";
import { ShareOverTime } from "../boards/panels/ShareOverTime";
import { inWords, queryOf, titleOf } from "../boards/questions";
import { Compared } from "./Compared";
import { covered, earlierQuery, funnelQuery, isExpired } from "./question";

/** Shows, per hour or day, how many people began and how many of them finished. */
export default function FunnelPanel(props: Shown & { of: Asked }) {
  const { panel: shown, asked, of, actions } = props;
  const panel = usePanel(asked);
  const behind = useEventsBehind(panel);
  const step = asked.step ?? (rangeMs(panel.view) > 8 * 86_400_000 ? "1d" : "1h");
  const ask = (question: Asked) =>
    panel.inView({ ...queryOf(question), step, fill: "zero", limit: rowsFor(panel.view, step) });
  // Event counts are pushed; a change in them means that the funnel has changed.
  const counts = [useAnswer(ask(asked)), useAnswer(ask(of))] as const;
  const shownTogether = useTogether(...counts);
  const steps = [of, asked].map((question) => stepOf(eventOf(question)));
  const question = funnelQuery(
    steps,
    { ...panel.view, filter: panel.filters, window: "1d" },
    panel.tz,
  );
  const funnel = useFunnel(isGuest() ? null : `${question}&step=${step}`);
  const compare = panel.view.compare ?? asked.compare;
  const before = useFunnel(
    funnel.data && compare ? earlierQuery(question, compare, funnel.data.receipt) : null,
  );
  const { refetch } = funnel;
  const seen = counts
    .map(({ data }) => data?.data.reduce((sum, row) => sum + (row.values.count ?? 0), 0))
    .join();
  const isLight = (funnel.data?.receipt.took_ms ?? 0) < HEAVY_MS;
  useEffect(() => {
    if (seen && isLight && !isGuest()) void refetch({ cancelRefetch: false });
  }, [seen, isLight, refetch]);
  // If raw events are not kept, or are too many to follow people, fall back to dividing the two
  // counts. The fallback also reports missing shards.
  const isPartial = shownTogether.state === "partial" && counts.every(({ data }) => data);
  if (isGuest() || isPartial || (funnel.isError && !funnel.data))
    return <ShareOverTime {...props} />;
  const whole = funnel.data?.data[0];
  const points = whole?.series ?? [];
  const times = points.map(({ time }) => Date.parse(time));
  const stepMs = STEP_MS[step] ?? 3_600_000;
  const [begun, done] = whole?.steps ?? [];
  const receipt = funnel.data && covered(funnel.data.receipt, panel.tz);
  const column = (at: number) =>
    points.map(({ time, people }) =>
      !people[0] && isExpired(funnel.data?.receipt, time) ? null : (people[at] ?? null),
    );
  const series: Series[] = [
    {
      key: "whole",
      label: inWords(of),
      values: column(0),
      color: SERIES_COLORS[0] ?? "",
      kind: "bar",
    },
    {
      key: "part",
      label: inWords(asked),
      values: column(1),
      color: SERIES_COLORS[2] ?? "",
      kind: "bar",
    },
    {
      key: "rate",
      label: "Share",
      values: points.map(({ conversion }) => conversion),
      color: SERIES_COLORS[1] ?? "",
      kind: "line",
      axis: "right",
    },
  ];
  return (
    <Panel
      title={titleOf(shown)}
      hint={`People who came from ${inWords(of)} to ${inWords(asked)} within a day, by when they began`}
      answers={[...counts]}
      withoutFilters={panel.withoutFilters}
      tz={panel.tz}
      actions={actions}
      figure={
        <p className="flex flex-wrap items-baseline gap-x-3">
          <span className="tabular text-2xl font-semibold" data-testid={shown.id}>
            {percent(whole?.conversion, (whole?.conversion ?? 1) < 0.1 ? 2 : 1)}
          </span>
          {begun?.people ? (
            <span className="text-muted" data-testid={`${shown.id}-counts`}>
              {number(done?.people)} of {number(begun.people)}
            </span>
          ) : null}
          <Compared
            now={whole}
            isExpired={isExpired(before.data?.receipt)}
            before={before.data?.data[0]}
            comparedWith={panel.comparedWith}
            good={shown.good ?? undefined}
          />
        </p>
      }
    >
      <PanelBody
        panel={panel}
        results={[...counts]}
        event={eventOf(asked)}
        isEmpty={begun?.people === 0 && funnel.data?.receipt.complete === true}
      >
        {whole ? (
          <Chart
            summary={`${titleOf(shown)}; ${percent(whole.conversion)} over the range`}
            times={times}
            series={series}
            tz={panel.tz}
            stepMs={stepMs}
            axes={{}}
            openFromMs={openFrom(times, stepMs, funnel.data?.receipt.to, panel.isRelative)}
            isPartial={receipt?.isBad ?? false}
            format={(value, of) => (of.key === "rate" ? percent(value, 2) : number(value))}
            onPick={(time) => panel.set(zoomOf(time, stepMs, panel.tz))}
            {...behind.ofChart(
              [...sourcesOf("whole", of), ...sourcesOf("part", asked)].map((source) => ({
                ...source,
                note: "The chart counts people, by when they began. These are the events of that time.",
              })),
              stepMs,
              funnel.data && { receipt: funnel.data.receipt },
            )}
          />
        ) : (
          <Skeleton height="h-full" />
        )}
      </PanelBody>
      {behind.dialog}
      {receipt?.isBad ? <p className="text-xs text-warn">{receipt.text}</p> : null}
    </Panel>
  );
}
