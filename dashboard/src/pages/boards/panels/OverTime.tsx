import { filterFor } from "@tallymesh/react";
import { useAnswer } from "../../../api/answers/useAnswer";
import { groupValue } from "../../../api/events/fieldNames";
import { openFrom, readFrom, widthOf } from "../../../charts/axis";
import { Chart } from "../../../charts/Chart";
import { number } from "../../../lib/format";
import { columnAt, sum, timesOf } from "../../../panels/columns";
import { Delta } from "../../../panels/Delta";
import { Panel } from "../../../panels/Panel";
import { PanelBody } from "../../../panels/PanelBody";
import { isPartial, toldBy } from "../../../panels/receiptText";
import { usePanel } from "../../../panels/usePanel";
import { STEP_MS, stepName, zoomOf } from "../../../search/view";
import {
  addsUp,
  groupKey,
  groupSeries,
  type Question,
  questionSchema,
  seriesQuery,
  stepOf,
  totalQuery,
  totalSeries,
} from "../../explore/question";
import { aggregatesOf, filtersOf, listOf, queryOf, titleOf, wantedBy } from "../questions";
import { sourcesOfSeries } from "./events/sources";
import { useEventsBehind } from "./events/useEventsBehind";
import { eventOf, type Shown, withUnit } from "./pictureProps";

/** Groups beyond this many are drawn as one, whatever a panel asks for. */
const DRAWN_GROUPS_MAX = 20;

const STEP_SAID: Record<string, string> = {
  "1m": "minute",
  "5m": "5 minutes",
  "15m": "15 minutes",
  "1h": "hour",
  "1d": "day",
  "1w": "week",
  "1mo": "month",
};

/** Step by step: one line or bar for each value, or for each of the largest groups. */
export function OverTime({ panel: shown, asked, actions }: Shown) {
  const panel = usePanel(asked);
  const behind = useEventsBehind(panel);
  const groups = listOf(asked.group_by);
  const aggregate = aggregatesOf(asked)[0] ?? "count";
  const question: Question = questionSchema.parse({
    ...panel.view,
    compare: panel.view.compare ?? asked.compare,
    ...(asked.formula
      ? { formula: asked.formula, name: asked.name, unit: asked.unit }
      : { metric: asked.metric, agg: wantedBy(asked) }),
    filter: [...filtersOf(asked), ...panel.filters],
    step: asked.step,
    running: asked.running,
    group: groups,
    picture: shown.picture === "bar" ? "bar" : "line",
  });
  if (asked.top) question.top = Math.min(asked.top, DRAWN_GROUPS_MAX);
  const isGrouped = groups.length > 0;
  const isSum = !asked.formula && !asked.running && addsUp(aggregate);
  // A step without events is zero, not unknown.
  const fill = isSum ? ("zero" as const) : ("null" as const);
  const total = useAnswer({ ...totalQuery(question, panel.tz), fill });
  const parts = useAnswer(seriesQuery(question, panel.tz), { enabled: isGrouped });
  // The same people appear in several hours, so non-additive values are also queried for the whole
  // range.
  const whole = useAnswer(panel.inView({ ...queryOf(asked), groupBy: [] }), { enabled: !isSum });
  const results = [total, ...(isGrouped ? [parts] : []), ...(isSum ? [] : [whole])];
  const times = timesOf(total.data);
  const stepMs = widthOf(times, total.data?.receipt, STEP_MS[stepOf(question)]);
  const figure = (isBefore: boolean) => {
    if (isSum) return sum(columnAt(times, total.data, aggregate, isBefore));
    const row = whole.data?.data[0];
    return (isBefore ? row?.compare?.values : row?.values)?.[aggregate] ?? null;
  };
  const now = figure(false);
  const { series } =
    total.data && isGrouped && parts.data?.data.length
      ? groupSeries(question, parts.data, total.data)
      : total.data
        ? totalSeries(question, total.data)
        : { series: [] };
  const groupOf = (key: string) =>
    parts.data?.data.find((row) => !row.rest && groupKey(row.group) === key)?.group;
  const sources = sourcesOfSeries(
    { ...asked, running: question.running },
    series,
    total.data,
    parts.data,
  );
  const filterOf = (key: string) => {
    const group = groupOf(key);
    const filters = groups.map((name) => filterFor(name, groupValue(group, name)));
    return group && filters.length ? () => panel.addFilter(...filters) : undefined;
  };
  return (
    <Panel
      title={titleOf(shown)}
      hint={`${isGrouped ? "The largest groups, per" : "Per"} ${STEP_SAID[stepName(stepMs)] ?? stepName(stepMs)}`}
      answers={results}
      withoutFilters={panel.withoutFilters}
      tz={panel.tz}
      actions={actions}
      figure={
        <p className="flex flex-wrap items-baseline gap-x-3">
          <span className="tabular text-2xl font-semibold" data-testid={shown.id}>
            {withUnit(number(now), shown.unit)}
          </span>
          <Delta
            now={now}
            before={figure(true)}
            comparedWith={panel.comparedWith}
            {...(shown.good ? { good: shown.good } : {})}
          />
        </p>
      }
    >
      <PanelBody panel={panel} results={results} event={eventOf(asked)} isEmpty={!now}>
        <Chart
          summary={`${titleOf(shown)}: ${withUnit(number(now), shown.unit)} over the range`}
          times={times}
          series={series}
          tz={panel.tz}
          stepMs={stepMs}
          openFromMs={openFrom(times, stepMs, total.data?.receipt.to, panel.isRelative)}
          readFromMs={readFrom(total.data?.receipt)}
          isPartial={isPartial(toldBy(results))}
          {...(shown.threshold === undefined
            ? {}
            : {
                lines: [
                  { value: shown.threshold, label: number(shown.threshold), color: "var(--bad)" },
                ],
              })}
          onPick={(time) => panel.set(zoomOf(time, stepMs, panel.tz))}
          {...behind.ofChart(sources, stepMs, total.data)}
          pickSeries={(s) => filterOf(s.key)}
        />
      </PanelBody>
      {behind.dialog}
    </Panel>
  );
}
