import { canCombineCompared, lacksShards, useTogether } from "../../../api/answers/completeness";
import { useAnswer } from "../../../api/answers/useAnswer";
import type { Asked } from "../../../api/dashboards";
import { openFrom, readFrom, widthOf } from "../../../charts/axis";
import { Chart } from "../../../charts/Chart";
import { SERIES_COLORS, type Series } from "../../../charts/model";
import { number, percent, percentTick } from "../../../lib/format";
import { columnAt, share, smoothed, sum, timesOf } from "../../../panels/columns";
import { Delta } from "../../../panels/Delta";
import { Panel } from "../../../panels/Panel";
import { Held, PanelBody } from "../../../panels/PanelBody";
import { toldBy } from "../../../panels/receiptText";
import { DataMissing, ShardsMissing } from "../../../panels/states";
import { usePanel } from "../../../panels/usePanel";
import {
  FINE_DAYS_MAX,
  fineStepFor,
  rangeMs,
  rowsFor,
  STEP_MS,
  stepFor,
  stepName,
  zoomOf,
} from "../../../search/view";
import { addsUp } from "../../explore/question";
import { aggregatesOf, filtersOf, inWords, queryOf, titleOf } from "../questions";
import { earlier, sourcesOf } from "./events/sources";
import { useEventsBehind } from "./events/useEventsBehind";
import { eventOf, type Shown } from "./pictureProps";

/** With more steps than this, the trend is hard to see, so a moving average is drawn as well. */
const NOISY_STEPS = 240;
/**
 * The width of the moving average, by minimum number of minutes shown: over a week, a quarter of an
 * hour is as noisy as a minute is over a day.
 */
const COURSES = [
  { from: 4_000, width: 60, label: "One-hour average" },
  { from: 0, width: 15, label: "15-minute average" },
];

/** Ranges longer than a week are not drawn per minute, and the panel says so. */
const STEP_SAID: Record<string, string> = {
  "1m": "per minute",
  "1h": `per hour (per minute up to ${FINE_DAYS_MAX} days)`,
  "1d": `per day (per minute up to ${FINE_DAYS_MAX} days)`,
};
const PLAINLY_SAID: Record<string, string> = { "1h": "per hour", "1d": "per day" };

const SHARE_NOTE = "The chart divides one count by another. These are the events of one of them.";

/** Small shares need more digits. */
const digitsOf = (value: number | null) => (value !== null && value < 0.1 ? 2 : 1);

/** Shows one number divided by another per step; the bar version shows both numbers. */
export function ShareOverTime({ panel: shown, asked, of, actions }: Shown & { of: Asked }) {
  const panel = usePanel(asked);
  const behind = useEventsBehind(panel);
  const isBars = shown.picture === "bar";
  // A minute has plenty of events overall, but so few of any one kind that their share is noisy.
  const isOfMany = of.metric === "*" && filtersOf(of).length === 0;
  const ofLine = isOfMany ? fineStepFor(panel.view) : stepFor(panel.view);
  const step =
    asked.step ?? (isBars ? (rangeMs(panel.view) > 8 * 86_400_000 ? "1d" : "1h") : ofLine);
  const ask = (question: Asked) =>
    panel.inView({ ...queryOf(question), step, fill: "zero", limit: rowsFor(panel.view, step) });
  const results = [useAnswer(ask(asked)), useAnswer(ask(of))] as const;
  const [partName, wholeName] = [aggregatesOf(asked)[0] ?? "count", aggregatesOf(of)[0] ?? "count"];
  // Non-additive values are also queried for the whole range.
  const isSum = addsUp(partName) && addsUp(wholeName);
  const ofRange = [
    useAnswer(panel.inView(queryOf(asked)), { enabled: !isSum }),
    useAnswer(panel.inView(queryOf(of)), { enabled: !isSum }),
  ] as const;
  const shownTogether = useTogether(...results);
  const rangeTogether = useTogether(...ofRange);
  const [part, whole] = shownTogether.state === "partial" ? [] : shownTogether.answers;
  const times = timesOf(whole);
  const stepMs = widthOf(times, whole?.receipt, STEP_MS[step]);
  // Where finer windows are no longer kept, the node answers with wider steps.
  const drawnStep = times.length > 1 ? stepName(stepMs) : step;
  const course = COURSES.find(({ from }) => times.length >= from);
  const rates = (isBefore: boolean) => {
    const wholes = columnAt(times, whole, wholeName, isBefore);
    const parts = columnAt(times, part, partName, isBefore);
    const one = (i: number, name: string) => {
      const row = rangeTogether.state === "partial" ? undefined : rangeTogether.answers[i]?.data[0];
      return (isBefore ? row?.compare?.values : row?.values)?.[name] ?? null;
    };
    const [some, all] = isSum ? [sum(parts), sum(wholes)] : [one(0, partName), one(1, wholeName)];
    return {
      some,
      all,
      over: share(some, all),
      parts,
      wholes,
      steps: wholes.map((n, i) => share(parts[i], n)),
      course: smoothed(parts, wholes, course?.width ?? 1),
    };
  };
  const now = rates(false);
  const before = panel.comparedWith && canCombineCompared(part, whole) ? rates(true) : null;
  const digits = digitsOf(now.over);
  const isNoisy = !isBars && isSum && times.length > NOISY_STEPS;
  const color = SERIES_COLORS[3] ?? "";
  const name = titleOf(shown);
  const series: Series[] = isBars
    ? [
        {
          key: "whole",
          label: inWords(of),
          values: now.wholes,
          color: SERIES_COLORS[0] ?? "",
          kind: "bar",
        },
        {
          key: "part",
          label: inWords(asked),
          values: now.parts,
          color: SERIES_COLORS[2] ?? "",
          kind: "bar",
        },
        {
          key: "rate",
          label: "Share",
          values: now.steps,
          color: SERIES_COLORS[1] ?? "",
          kind: "line",
          axis: "right",
        },
      ]
    : isNoisy
      ? [
          {
            key: "rate",
            label: drawnStep === "1m" ? "Each minute" : "Each step",
            values: now.steps,
            color,
            kind: "line",
            isNoise: true,
          },
          {
            key: "course",
            label: drawnStep === "1m" ? (course?.label ?? "") : `Average of ${course?.width} steps`,
            values: now.course,
            color,
            kind: "line",
          },
        ]
      : [{ key: "rate", label: name, values: now.steps, color, kind: "line" }];
  if (before && panel.comparedWith && !isBars) {
    const values = isNoisy ? before.course : before.steps;
    const label = `The ${panel.comparedWith}`;
    series.push({
      key: "before",
      label,
      values,
      color: "var(--muted)",
      kind: "line",
      isFaint: true,
    });
  }
  const ofBoth = [
    ...sourcesOf("part", asked, part?.data[0]),
    ...sourcesOf("whole", of, whole?.data[0]),
  ].map((source) => ({ ...source, note: source.note ?? (isBars ? undefined : SHARE_NOTE) }));
  const sources = [...ofBoth, ...(isBars ? [] : earlier("before", ofBoth, whole))];
  const limit = shown.threshold;
  const isOver =
    limit !== undefined && now.over !== null && now.over > limit && shown.good !== "up";
  const limitSaid = `${percentTick(limit ?? 0)} limit`;
  const line = {
    value: limit ?? 0,
    label: limitSaid,
    color: "var(--bad)",
    ...(isBars ? { axis: "right" as const } : {}),
  };
  return (
    <Panel
      title={name}
      hint={`${inWords(asked)} as a share of ${inWords(of)}, ${(isBars || drawnStep !== step ? PLAINLY_SAID : STEP_SAID)[drawnStep] ?? `per ${drawnStep}`}`}
      answers={[...results, ...(isSum ? [] : ofRange)]}
      withoutFilters={panel.withoutFilters}
      tz={panel.tz}
      actions={actions}
      figure={
        <p className="flex flex-wrap items-baseline gap-x-3">
          <span
            className={`tabular text-2xl font-semibold ${shownTogether.state === "held" ? "text-muted" : isOver ? "text-bad" : ""}`}
            data-testid={shown.id}
          >
            {percent(now.over, digits)}
          </span>
          {now.all === null || (now.all === 0 && now.some === 0) ? null : (
            <span className="text-muted" data-testid={`${shown.id}-counts`}>
              {number(now.some)} of {number(now.all)}
              {isOver ? `, above the ${limitSaid}` : ""}
            </span>
          )}
          <Held state={shownTogether.state} />
          <Delta
            now={now.over}
            before={before?.over}
            comparedWith={panel.comparedWith}
            isShare
            {...(shown.good ? { good: shown.good } : {})}
          />
        </p>
      }
    >
      <PanelBody
        panel={panel}
        results={[...results]}
        event={eventOf(asked)}
        isEmpty={!now.all && !now.some && Boolean(whole?.receipt.complete)}
      >
        {shownTogether.state === "partial" ? (
          shownTogether.answers.some((answer) => answer && lacksShards(answer)) ? (
            <ShardsMissing />
          ) : (
            <DataMissing told={toldBy(results)} />
          )
        ) : (
          <Chart
            summary={`${name}; ${percent(now.over, digits)} over the range`}
            times={times}
            series={series}
            tz={panel.tz}
            stepMs={stepMs}
            {...(limit === undefined ? {} : { lines: [line] })}
            axes={isBars ? {} : { left: percentTick }}
            openFromMs={openFrom(times, stepMs, whole?.receipt.to, panel.isRelative)}
            readFromMs={readFrom(whole?.receipt)}
            isPartial={shownTogether.state === "held" || whole?.receipt.complete === false}
            format={(value, s) => (isBars && s.key !== "rate" ? number(value) : percent(value, 2))}
            onPick={(time) => panel.set(zoomOf(time, stepMs, panel.tz))}
            {...behind.ofChart(sources, stepMs, whole)}
          />
        )}
      </PanelBody>
      {behind.dialog}
    </Panel>
  );
}
