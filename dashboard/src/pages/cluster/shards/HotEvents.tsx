import type { Cluster } from "../../../api/cluster/cluster";
import { moment } from "../../../lib/format";

/** Lists the events too frequent for one shard, and how many shards count each. */
export function HotEvents({ state, tz }: { state: Cluster; tz: string }) {
  const hot = state.hot_events ?? [];
  if (hot.length === 0) return null;
  return (
    <ul
      aria-label="Events that several shards count"
      className="mt-3 flex flex-col gap-1 text-xs text-muted"
    >
      {hot.map(({ event, shards, from }) => (
        <li key={event} className="break-words">
          <span className="font-mono">{event}</span> is counted by {shards} shards together
          {from ? `, from ${moment(Date.parse(from), tz)} on` : ""}
        </li>
      ))}
    </ul>
  );
}
