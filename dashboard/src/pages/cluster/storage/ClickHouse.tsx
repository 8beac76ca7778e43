import type { Cluster } from "../../../api/cluster/cluster";
import { count, moment, UNKNOWN } from "../../../lib/format";
import { ageText } from "../age";

/** A batch is written every few seconds, so data that waits longer than this is late. */
const LATE_MS = 30_000;

/** Shows how far ClickHouse has caught up with the counted events. */
export function ClickHouse({
  state,
  tz,
}: {
  state: NonNullable<Cluster["clickhouse"]>;
  tz: string;
}) {
  const when = (time: string | null) => (time ? moment(Date.parse(time), tz) : UNKNOWN);
  const isLate = state.lag_ms >= LATE_MS;
  const figures = [
    {
      name: "Behind by",
      value: isLate ? ageText(state.lag_ms) : "nothing",
      tone: isLate ? "text-warn" : "",
    },
    {
      name: "To be written",
      value: count(state.waiting, "hourly rollup", "hourly rollups"),
      tone: "",
    },
    { name: "Last written", value: when(state.last_written), tone: "" },
    { name: "All there as of", value: when(state.last_compared), tone: "" },
  ];
  return (
    <>
      <p
        className={state.trouble ? "mb-3 break-words text-bad" : "mb-3 text-good"}
        data-testid="clickhouse"
      >
        {state.trouble ?? "It takes what it is given."}
      </p>
      <dl className="grid grid-cols-2 gap-4 md:grid-cols-4">
        {figures.map(({ name, value, tone }) => (
          <div key={name}>
            <dt className="text-xs text-muted">{name}</dt>
            <dd className={`tabular ${tone}`}>{value}</dd>
          </div>
        ))}
      </dl>
    </>
  );
}
