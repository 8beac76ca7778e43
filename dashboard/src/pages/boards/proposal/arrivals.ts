// Finds out which events arrive at the node: their names, frequencies and properties. Proposed
// dashboards are based on this.
import type { Answer, MetricQuery } from "@tallymesh/react";
import { useQueries, useQuery } from "@tanstack/react-query";
import { useRef } from "react";
import { reader } from "../../../api/client/reader";
import { type EventRecord, events } from "../../../api/events/events";
import { allMetrics, type Metric } from "../../../api/metrics/metrics";
import { telling } from "./eventRoles";

/**
 * How often to poll for new event names, in milliseconds; more often until the first event arrives.
 */
const POLL_MS = 30_000;
const FIRST_POLL_MS = 3_000;
const NAMES_MAX = 200;
/** How many events are sampled for their properties. */
const LOOKED_AT = 100;

/** A summary of sampled events with one name. */
export interface Sample {
  event: string;
  /**
   * How many different values each property has among them, also `source`, `country_code` and the
   * like.
   */
  values: Record<string, number>;
  hasValue: boolean;
  hasPeople: boolean;
}

export interface Arrivals {
  /** The most frequent first. */
  names: string[];
  samples: Sample[];
  metrics: Metric[];
}

const FIELDS = ["source", "device_type", "country_code"] as const;

export function sampleOf(event: string, records: readonly EventRecord[]): Sample {
  const seen = new Map<string, Set<string>>();
  const note = (name: string, value: unknown) => {
    if (value === undefined || value === null || typeof value === "object") return;
    const known = seen.get(name) ?? new Set();
    seen.set(name, known.add(String(value)));
  };
  for (const record of records) {
    for (const field of FIELDS) note(field, record[field]);
    for (const [name, value] of Object.entries(record.properties ?? {})) note(name, value);
  }
  return {
    event,
    values: Object.fromEntries([...seen].map(([name, values]) => [name, values.size])),
    hasValue: records.some((record) => record.value !== undefined),
    hasPeople: records.some((record) => record.user_id ?? record.anonymous_id ?? record.session_id),
  };
}

const QUESTION: MetricQuery = {
  metric: "*",
  groupBy: ["event"],
  order: "-value",
  limit: NAMES_MAX,
  range: "30d",
};

const namesIn = (answer: Answer | undefined) =>
  (answer?.data ?? []).flatMap((row) =>
    row.values.count && row.group?.event ? [row.group.event] : [],
  );

/**
 * Returns the arrivals: undefined at first, and then the last known result while more is loading.
 */
export function useArrivals(isWanted: boolean): {
  arrivals: Arrivals | undefined;
  error: unknown;
  retry: () => void;
} {
  const counted = useQuery({
    queryKey: ["arrivals"],
    queryFn: ({ signal }) => reader.ask(QUESTION, { signal }),
    refetchInterval: ({ state }) => (namesIn(state.data).length ? POLL_MS : FIRST_POLL_MS),
    enabled: isWanted,
  });
  const names = namesIn(counted.data);
  const known = useQuery({
    queryKey: ["catalogue"],
    queryFn: ({ signal }) => allMetrics(signal),
    enabled: isWanted,
  });
  const samples = useQueries({
    queries: telling(names).map((event) => ({
      queryKey: ["sample", event],
      // If raw events are not kept, there is nothing to sample.
      queryFn: () =>
        events(
          new URLSearchParams({ metric: event, limit: String(LOOKED_AT) }).toString(),
          null,
        ).then(
          ({ data }) => sampleOf(event, data),
          () => sampleOf(event, []),
        ),
      enabled: isWanted,
      staleTime: Number.POSITIVE_INFINITY,
    })),
  });
  const last = useRef<Arrivals>(undefined);
  if (counted.data && known.data && samples.every((sample) => sample.data)) {
    const now = {
      names,
      samples: samples.flatMap(({ data }) => data ?? []),
      metrics: known.data.metrics,
    };
    if (JSON.stringify(now) !== JSON.stringify(last.current)) last.current = now;
  }
  return {
    arrivals: last.current,
    error: last.current ? null : (counted.error ?? known.error),
    retry: () => void Promise.all([counted.refetch(), known.refetch()]),
  };
}
