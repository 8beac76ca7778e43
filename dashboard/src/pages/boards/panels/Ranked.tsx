import { filterFor, type MetricQuery, type Row } from "@tallymesh/react";
import { lazy } from "react";
import { useTogether } from "../../../api/answers/completeness";
import { useAnswer } from "../../../api/answers/useAnswer";
import type { Asked } from "../../../api/dashboards";
import { groupValue } from "../../../api/events/fieldNames";
import { count } from "../../../lib/format";
import { share } from "../../../panels/columns";
import { Panel } from "../../../panels/Panel";
import { PanelBody } from "../../../panels/PanelBody";
import { usePanel } from "../../../panels/usePanel";
import { addsUp } from "../../explore/question";
import { aggregatesOf, inWords, listOf, queryOf, titleOf, wantedBy } from "../questions";
import { sourcesOf, sourcesOfOther } from "./events/sources";
import { useEventsBehind } from "./events/useEventsBehind";
import { eventOf, PARTS_MAX, type Shown } from "./pictureProps";
import { Ranking } from "./Ranking";

const Ring = lazy(() => import("./Ring"));

const LISTED = 10;
const LISTED_MAX = 100;

/**
 * Groups over the whole range, the largest first, each with its share of the whole: of what `of`
 * counts, or of all groups together.
 */
export function Ranked({ panel: shown, asked, of, actions }: Shown & { of?: Asked | undefined }) {
  const panel = usePanel(asked);
  const behind = useEventsBehind(panel);
  const aggregates = aggregatesOf(asked);
  const aggregate = aggregates[0] ?? "count";
  const wholeName = of ? (aggregatesOf(of)[0] ?? "count") : aggregate;
  const groups = listOf(asked.group_by);
  // The parts of a ring must add up to the whole, which people in overlapping groups do not.
  const isRing = shown.picture === "ring" && !of && !asked.formula && addsUp(aggregate);
  const limit = isRing ? PARTS_MAX : Math.min(asked.top ?? LISTED, LISTED_MAX);
  const { groupBy: _, ...ofAll } = queryOf(asked);
  // The total reads the same fields as its parts. A shared link allows no other query.
  const agg = wantedBy(asked).filter((one, i) => i === 0 || one.includes("("));
  const inView = (own: MetricQuery) => {
    const query = panel.inView(own);
    // A ring shows no comparison, and an earlier period that has expired would make it partial.
    if (isRing) delete query.compare;
    return query;
  };
  const ranked = useAnswer(inView({ ...queryOf(asked), order: "-value", limit }));
  const all = useAnswer(inView(of ? queryOf(of) : { ...ofAll, agg }));
  const together = useTogether(ranked, all);
  const rows = (together.state === "whole" ? together.answers[0] : ranked.data)?.data ?? [];
  const total = together.state === "whole" ? together.answers[1]?.data[0] : undefined;
  const shareOf = (row: Row, isBefore = false) => {
    // A ratio is not a share of a total.
    if (asked.formula && !of) return null;
    const values = isBefore ? row.compare?.values : row.values;
    const whole = isBefore ? total?.compare?.values : total?.values;
    return share(values?.[aggregate], whole?.[wholeName]);
  };
  // The panel's default comparison is only shown once there is earlier data.
  const isCompared =
    panel.view.compare !== undefined || rows.some((row) => row.compare?.values[aggregate]);
  const people = aggregates.includes("users") && aggregate !== "users";
  const props = {
    label: `${titleOf(shown)}, the largest first`,
    rows,
    dimensions: groups,
    value: aggregate,
    comparedWith: isCompared && !isRing ? panel.comparedWith : null,
    shareOf,
    unit: shown.unit,
    onPick: (row: Row) =>
      panel.addFilter(...groups.map((name) => filterFor(name, groupValue(row.group, name)))),
    onEvents:
      behind.open &&
      ((row: Row) =>
        behind.open?.(sourcesOf("row", asked, row, row.group), { read: ranked.data?.receipt })),
  };
  const openOther = (drawn: Row[]) =>
    behind.open?.(sourcesOfOther(asked, drawn), { read: ranked.data?.receipt });
  return (
    <Panel
      title={titleOf(shown)}
      hint={
        of ? `${inWords(asked)}, and their share of ${inWords(of).toLowerCase()}` : inWords(asked)
      }
      answers={all.data ? [ranked, all] : [ranked]}
      withoutFilters={panel.withoutFilters}
      tz={panel.tz}
      actions={actions}
    >
      <PanelBody
        panel={panel}
        results={isRing ? [ranked, all] : [ranked]}
        event={eventOf(asked)}
        isEmpty={rows.length === 0}
      >
        {isRing && total ? (
          <Ring {...props} onOtherEvents={openOther} total={total.values[aggregate] ?? null} />
        ) : (
          <Ranking
            {...props}
            isOfOthers={Boolean(of)}
            aside={({ values }) =>
              people && values.users ? (
                <span className="tabular text-xs text-muted max-sm:hidden">
                  {count(values.users, "user")}
                </span>
              ) : null
            }
          />
        )}
      </PanelBody>
      {behind.dialog}
    </Panel>
  );
}
