import { useAnswer } from "../../../api/answers/useAnswer";
import { Chart } from "../../../charts/Chart";
import { SERIES_COLORS } from "../../../charts/model";
import { number } from "../../../lib/format";
import { columnAt, MINUTE_MS, sum, timesOf, unitOf, wholeMinutesTo } from "../../../panels/columns";
import { Delta } from "../../../panels/Delta";
import { Panel } from "../../../panels/Panel";
import { PanelBody } from "../../../panels/PanelBody";
import { usePanel } from "../../../panels/usePanel";
import { queryOf, titleOf } from "../questions";
import { sourcesOf } from "./events/sources";
import { useEventsBehind } from "./events/useEventsBehind";
import { eventOf, type Shown } from "./pictureProps";

/** How many minutes a person counts as active after an event. */
const ACTIVE_MINUTES = 5;
const WORDS = {
  users: { who: "People", what: "Active users" },
  sessions: { who: "Sessions", what: "Active sessions" },
};

/** Shows the people active now, and per minute over the last hour. */
export function Now({ panel: shown, asked, actions }: Shown) {
  const panel = usePanel();
  const behind = useEventsBehind(panel);
  const own = { ...queryOf({ ...asked, group_by: undefined }), agg: ["users", "sessions"] };
  const { compare: _c, from: _f, to: _t, ...ofHour } = panel.inView(own);
  // 61 minutes, because the last one is still in progress.
  const hour = useAnswer({ ...ofHour, range: "61m", step: "1m", fill: "zero" });
  // Use complete minutes only: including the current one would make the figure drop whenever a new
  // minute begins. This uses the node's clock, not the browser's.
  const endMs = wholeMinutesTo(hour.data);
  const span =
    endMs === null
      ? { range: `${ACTIVE_MINUTES}m` }
      : {
          from: new Date(endMs - ACTIVE_MINUTES * MINUTE_MS).toISOString(),
          to: new Date(endMs).toISOString(),
        };
  const { range: _r, ...inView } = panel.inView(own);
  const live = useAnswer({ ...inView, ...span }, { enabled: endMs !== null, isPushed: false });
  const row = live.data?.data[0];
  const times = timesOf(hour.data).filter((ms) => endMs !== null && ms < endMs);
  const unit = unitOf(hour.data);
  const { who, what } = WORDS[unit];
  const active = columnAt(times, hour.data, unit);
  const now = row?.values[unit];
  return (
    <Panel
      title={titleOf(shown)}
      hint={`${who} with an event in the last ${ACTIVE_MINUTES} whole minutes; below, minute by minute`}
      // The five-minute range moving forward does not count as a changed query.
      answers={[{ ...live, isPlaceholderData: false }, hour]}
      withoutFilters={panel.withoutFilters}
      tz={panel.tz}
      actions={actions}
      figure={
        <p className="flex items-baseline gap-3">
          <span className="tabular text-5xl font-semibold tracking-tight" data-testid={shown.id}>
            {number(now)}
          </span>
          <Delta now={now} before={row?.compare?.values[unit]} comparedWith={panel.comparedWith} />
        </p>
      }
    >
      <PanelBody
        panel={panel}
        results={[hour, live]}
        event={eventOf(asked)}
        isEmpty={Boolean(panel.filters.length) && sum(active) === 0}
      >
        <Chart
          summary={`${what} per minute over the last hour; ${number(now)} in the last five minutes`}
          times={times}
          series={[
            {
              key: "active",
              label: what,
              values: active,
              color: SERIES_COLORS[0] ?? "",
              kind: "line",
            },
          ]}
          tz={panel.tz}
          stepMs={MINUTE_MS}
          {...behind.ofChart(
            sourcesOf("active", { ...asked, agg: [unit], range: "1h" }),
            MINUTE_MS,
            hour.data,
          )}
          isPartial={hour.data?.receipt.complete === false}
        />
      </PanelBody>
      {behind.dialog}
    </Panel>
  );
}
