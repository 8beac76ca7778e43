import { Unplug } from "lucide-react";
import { useRef } from "react";
import type { Cluster, Takeover } from "../../../api/cluster/cluster";
import { number } from "../../../lib/format";
import { asTold, fateOf, fateText, heirsText, isOver, when } from "./failover";

/**
 * Maximum number of takeovers shown. The node remembers more, but only recent ones are of interest.
 */
const SHOWN_MAX = 4;

/**
 * Shows which nodes took over from which, and how quickly. The most recently lost node comes first
 * and largest; deliberate moves are listed separately.
 */
export function Takeovers({ state, tz }: { state: Cluster; tz: string }) {
  const over = useRef<Takeover[]>([]);
  const takeovers = asTold(over.current, state.takeovers);
  const waiting = state.shards.filter((s) => s.leader === null && s.stopped === null).length;
  if (waiting === 0) over.current = takeovers;
  const told = takeovers.map((takeover) => ({ takeover, fate: fateOf(takeover, state.nodes) }));
  const planned = told.filter(({ fate }) => fate === "moved").slice(0, SHOWN_MAX);
  const headline = told.find(({ fate }) => fate === "lost" || fate === "back");
  const others = told
    .filter((one) => one.fate !== "moved" && one !== headline)
    .slice(0, SHOWN_MAX - 1);
  const incidents = [...(headline ? [headline] : []), ...others];
  // A takeover is not finished until every shard has a leader; until then its duration is a lower
  // bound.
  const isRunning = headline?.fate === "lost" && !isOver(over.current, headline.takeover);
  const leaderless = isRunning ? waiting : 0;
  return (
    <>
      {incidents.length === 0 ? (
        <p className="text-muted">None yet: no node that led a shard was lost.</p>
      ) : (
        <ol aria-label="Takeovers, the latest first" className="flex flex-col divide-y divide-line">
          {incidents.map(({ takeover, fate }) => {
            const isFirst = takeover === headline?.takeover;
            return (
              <li
                key={`${takeover.at} ${takeover.from}`}
                className={`flex items-center gap-4 ${isFirst ? "pb-3" : "py-2"} last:pb-0`}
              >
                <span
                  className={`tabular min-w-32 shrink-0 font-semibold whitespace-nowrap ${isFirst ? "text-2xl" : ""}`}
                  data-testid="gap"
                >
                  {isFirst && leaderless ? "> " : ""}
                  {number(takeover.gap_ms)} ms
                </span>
                <span className={`min-w-0 flex-1 ${isFirst ? "text-base" : ""}`}>
                  <span className="flex flex-wrap items-center gap-x-2">
                    <Unplug
                      size={14}
                      aria-hidden
                      className={fate === "lost" ? "text-bad" : "text-muted"}
                    />
                    <span className="font-medium">{fateText(takeover.from, fate)}</span>
                    <time dateTime={takeover.at} className="tabular text-xs text-muted">
                      {when(takeover.at, tz)}
                    </time>
                  </span>
                  <span className={isFirst ? "" : "text-muted"}>
                    {heirsText(takeover, isFirst ? leaderless : 0)}
                  </span>
                </span>
              </li>
            );
          })}
        </ol>
      )}
      {planned.length ? (
        <div className="mt-3 border-t border-line pt-3 text-xs text-muted">
          <h3 className="mb-1 font-medium">Planned moves</h3>
          <ol aria-label="Planned moves, the latest first" className="flex flex-col gap-1">
            {planned.map(({ takeover }) => (
              <li key={`${takeover.at} ${takeover.from}`} className="tabular">
                <time dateTime={takeover.at}>{when(takeover.at, tz)}</time>, from {takeover.from}:{" "}
                {heirsText(takeover)} in {number(takeover.gap_ms)} ms
              </li>
            ))}
          </ol>
        </div>
      ) : null}
    </>
  );
}
