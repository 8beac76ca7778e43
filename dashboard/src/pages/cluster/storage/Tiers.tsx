import type { Cluster } from "../../../api/cluster/cluster";
import { count, moment, number, UNKNOWN } from "../../../lib/format";
import { backlog, filesToRewrite, size, type TierName, type TierSum, tierSums } from "./tierSums";

const PLACES: Record<TierName, string> = {
  hot: "Memory and mapped files",
  warm: "Files beside the shards",
  cold: "History store",
};

/** Says what a tier's time is of: a block or a file may begin well before its first row. */
function oldestOf({ name, of }: TierSum): string {
  if (name !== "hot") return "file begins";
  return of === "events" ? "arrived" : "block begins";
}

/** Shows where windows and raw events are stored, and why files have not reached the store. */
export function Tiers({ state, tz }: { state: Cluster; tz: string }) {
  const store = state.history_store;
  const backup = state.last_backup;
  const sums = tierSums(state.shards).filter(
    (tier) => tier.rows > 0 || (tier.name === "hot" && tier.of === "windows"),
  );
  const waiting = backlog(state);
  const toRewrite = filesToRewrite(state.shards);
  const unknown = state.shards.filter((shard) => !shard.tiers).length;
  return (
    <>
      <table className="tabular w-full text-xs" aria-label="Windows and events by tier">
        <thead className="text-left text-muted">
          <tr>
            {["Where", "Size", "Rows", "Oldest"].map((head) => (
              <th key={head} scope="col" className="py-1.5 pr-4 font-medium">
                {head}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {sums.map((tier) => (
            <tr key={`${tier.name} ${tier.of}`} className="border-t border-line">
              <td className="py-1.5 pr-4">{PLACES[tier.name]}</td>
              <td className="py-1.5 pr-4">{size(tier.bytes)}</td>
              <td className="py-1.5 pr-4">{`${number(tier.rows)} ${tier.of}`}</td>
              <td className="py-1.5 pr-4">
                {tier.from ? `${oldestOf(tier)} ${moment(Date.parse(tier.from), tz)}` : UNKNOWN}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {unknown > 0 ? (
        <p className="mt-2 text-xs text-warn">
          {`Totals are without ${unknown} of ${count(state.shards.length, "shard", "shards")}, for which this node has no data.`}
        </p>
      ) : null}
      {store ? (
        <p className={`mt-2 text-xs break-words ${store.failure ? "text-bad" : "text-muted"}`}>
          {store.failure
            ? `Writing to ${store.place} fails, so files wait beside the shards: ${store.failure}`
            : `Files go to ${store.place}${store.last_stored ? `, the last one ${moment(Date.parse(store.last_stored), tz)}` : ""}${waiting > 0 ? `; ${size(waiting)} wait for it` : ""}`}
        </p>
      ) : null}
      {store && store.cached_bytes > 0 ? (
        <p className="mt-2 text-xs text-muted">
          {`${size(store.cached_bytes)} cached on this node (lake.warm)`}
        </p>
      ) : null}
      {toRewrite > 0 ? (
        <p className="mt-2 text-xs text-warn">
          {`${count(toRewrite, "file still holds", "files still hold")} deleted or replaced rows, and will be rewritten. Queries already skip these rows.`}
        </p>
      ) : null}
      <p className="mt-2 text-xs text-muted" data-testid="backup">
        {backup
          ? `The last backup is of ${moment(Date.parse(backup.made), tz)}: ${size(backup.bytes)} in ${backup.place}`
          : "There is no backup yet. To make one: tallymesh backup /a/directory"}
      </p>
    </>
  );
}
