// Keeps a list of events up to date. Loading its pages again would push rows off the end, so only
// the last minutes are searched, and what is found there is added.
import { useQuery } from "@tanstack/react-query";
import { type EventRecord, type EventsPage, events } from "./events";

/** Minimum pause between two searches, in milliseconds. */
const PAUSE_MS_MIN = 2_000;
/** The pause is this many times as long as the search, so that it costs a busy node little. */
const PAUSE_PER_SEARCH = 4;
/**
 * How far back each search reaches, in milliseconds: ten minutes for late events, and one because a
 * range ends with the current minute.
 */
const LOOK_BACK_MS = 11 * 60_000;
/** Maximum number of events that are added to a list; beyond that it starts afresh. */
const ADDED_EVENTS_MAX = 1_000;

interface Added {
  events: EventRecord[];
  /** How far the last complete search reached, in epoch milliseconds. */
  untilMs: number;
  tookMs: number;
}

/** Adds the events that `known` lacks, the newest first. Events without an id may look the same. */
export function merged(known: EventRecord[], found: EventRecord[]): EventRecord[] {
  const identity = (e: EventRecord) =>
    JSON.stringify([e.timestamp, e.received, e.event, e.event_id]);
  const unmatched = new Map<string, number>();
  for (const name of known.map(identity)) unmatched.set(name, (unmatched.get(name) ?? 0) + 1);
  const added = found.filter((event) => {
    const count = unmatched.get(identity(event)) ?? 0;
    unmatched.set(identity(event), count - 1);
    return count <= 0;
  });
  return [...known, ...added].sort((a, b) => Date.parse(b.timestamp) - Date.parse(a.timestamp));
}

interface Following {
  /** The list's query string. */
  asked: string;
  /** The receipt of its first page; undefined if there is nothing to follow. */
  receipt: EventsPage["receipt"] | undefined;
  /** Whether the end of the range moves with the clock. */
  endsNow: boolean;
  /** Loads the list again. */
  restart: () => Promise<unknown>;
}

/** Returns the events that came since a list was loaded. It rests while the tab is hidden. */
export function useNewEvents({ asked, receipt, endsNow, restart }: Following) {
  const [fromMs, toMs] = [Date.parse(receipt?.from ?? ""), Date.parse(receipt?.to ?? "")];
  const reachesNow = () => receipt !== undefined && (endsNow || toMs > Date.now());
  const query = useQuery({
    queryKey: ["new events", asked],
    queryFn: async ({ client, queryKey, signal }): Promise<Added> => {
      const beganMs = Date.now();
      const before = client.getQueryData<Added>(queryKey);
      // A calendar range ends in the future.
      const reached = (endMs: number) => (endsNow ? endMs : Math.min(endMs, beganMs));
      const sinceMs = before?.untilMs ?? reached(toMs);
      const params = new URLSearchParams(asked);
      for (const name of ["range", "to"]) params.delete(name);
      params.set("from", new Date(Math.max(fromMs, sinceMs - LOOK_BACK_MS)).toISOString());
      if (!endsNow) params.set("to", new Date(toMs).toISOString());
      params.set("limit", String(ADDED_EVENTS_MAX));
      const pages = [await events(params.toString(), null, signal)];
      const found = () => pages.flatMap((page) => page.data);
      while (pages.at(-1)?.cursor && found().length <= ADDED_EVENTS_MAX)
        pages.push(await events(params.toString(), pages.at(-1)?.cursor ?? null, signal));
      const all = merged(before?.events ?? [], found());
      const isFull = all.length > ADDED_EVENTS_MAX;
      if (isFull) await restart();
      const isComplete = pages.every((page) => page.receipt.complete);
      return {
        events: isFull ? [] : all,
        untilMs: isComplete ? reached(Date.parse(pages[0]?.receipt.to ?? "")) : sinceMs,
        tookMs: Date.now() - beganMs,
      };
    },
    enabled: reachesNow,
    refetchInterval: ({ state }) =>
      Math.max(PAUSE_MS_MIN, PAUSE_PER_SEARCH * (state.data?.tookMs ?? 0)),
    retry: false,
    gcTime: 0,
  });
  return {
    events: query.data?.events ?? [],
    isLive: reachesNow() && !query.isError,
    staleSinceMs: query.isError ? query.dataUpdatedAt || query.errorUpdatedAt : null,
  };
}
