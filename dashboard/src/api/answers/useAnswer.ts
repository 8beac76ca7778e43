import { type Live, type LiveOptions, type MetricQuery, useLive } from "@tallymesh/react";

/** How often a panel polls while no updates are pushed, in milliseconds. */
export const POLL_MS = 5_000;

/** The answer to `query`, kept up to date also where streams do not get through. */
export const useAnswer = (query: MetricQuery, options: Omit<LiveOptions, "pollMs"> = {}): Result =>
  useLive(query, { ...options, pollMs: POLL_MS });

export type Result = Live<MetricQuery>;

/** Returns when the shown data became stale, in epoch milliseconds, or null if it is fresh. */
export function staleSince(...results: Result[]): number | null {
  const failed = results.filter((r) => r.isError && r.data);
  return failed.length ? Math.min(...failed.map((r) => r.freshAtMs)) : null;
}
