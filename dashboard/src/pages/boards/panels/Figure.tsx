import { useTogether } from "../../../api/answers/completeness";
import { useAnswer } from "../../../api/answers/useAnswer";
import type { Asked } from "../../../api/dashboards";
import { moment, number, percent } from "../../../lib/format";
import { share } from "../../../panels/columns";
import { Delta } from "../../../panels/Delta";
import { Panel } from "../../../panels/Panel";
import { PanelBody } from "../../../panels/PanelBody";
import { usePanel } from "../../../panels/usePanel";
import { endsNow, rangeName, timeOf, type View } from "../../../search/view";
import { aggregatesOf, inWords, queryOf, titleOf } from "../questions";
import { eventOf, type Shown, withUnit } from "./pictureProps";

/** `last 24h`, `this month`. */
function spanOf(view: View, tz: string): string {
  const time = timeOf(view);
  if ("from" in time)
    return `${moment(Date.parse(time.from), tz)} to ${moment(Date.parse(time.to), tz)}`;
  return endsNow(view) ? `last ${time.range}` : rangeName(time.range).toLowerCase();
}

/** One number of the whole range, or its share of another. */
export default function Figure({
  panel: shown,
  asked,
  of,
  actions,
}: Shown & { of?: Asked | undefined }) {
  const panel = usePanel(asked);
  const { groupBy: _, ...own } = queryOf(asked);
  const some = useAnswer(panel.inView(own));
  const all = useAnswer(panel.inView(of ? queryOf(of) : own), { enabled: Boolean(of) });
  const together = useTogether(some, all);
  const [name, ofName] = [
    aggregatesOf(asked)[0] ?? "count",
    of ? (aggregatesOf(of)[0] ?? "count") : "",
  ];
  const value = (isBefore: boolean) => {
    const of_ = (
      row: { compare?: { values: Record<string, number | null> } | null | undefined } | undefined,
    ) => row?.compare?.values;
    const [part, whole] =
      together.state === "partial" ? [] : together.answers.map((answer) => answer?.data[0]);
    if (of) {
      const values = isBefore ? [of_(part), of_(whole)] : [part?.values, whole?.values];
      return share(values[0]?.[name], values[1]?.[ofName]);
    }
    const row = some.data?.data[0];
    return (isBefore ? of_(row) : row?.values)?.[name] ?? null;
  };
  const now = value(false);
  const results = of ? [some, all] : [some];
  const isOver =
    shown.threshold !== undefined && now !== null && now > shown.threshold && shown.good !== "up";
  return (
    <Panel
      title={titleOf(shown)}
      hint={`${of ? `${inWords(asked)} as a share of ${inWords(of)}` : inWords(asked)}, ${spanOf(panel.view, panel.tz)}`}
      answers={results}
      withoutFilters={panel.withoutFilters}
      tz={panel.tz}
      actions={actions}
    >
      <PanelBody panel={panel} results={results} event={eventOf(asked)} isEmpty={false}>
        <p className="flex h-full flex-col justify-center gap-1">
          <span
            className={`tabular text-5xl font-semibold tracking-tight ${isOver ? "text-bad" : ""}`}
            data-testid={shown.id}
          >
            {of
              ? percent(now, now !== null && now < 0.1 ? 2 : 1)
              : withUnit(number(now), shown.unit)}
          </span>
          <Delta
            now={now}
            before={value(true)}
            comparedWith={panel.comparedWith}
            isShare={Boolean(of)}
            {...(shown.good ? { good: shown.good } : {})}
          />
        </p>
      </PanelBody>
    </Panel>
  );
}
