import {
  type Answer,
  LIVE_ROWS_MAX,
  type MetricQuery,
  mayBeAnsweredLater,
  Problem,
  pathOf,
  type Question,
  type Receipt,
  type Row,
} from "@tallymesh/client/read";
import { type UseQueryResult, useQuery } from "@tanstack/react-query";
import { useEffect, useMemo } from "react";
import { useIsLive, useQueries, useReader } from "./context.js";

/** The prefix of all answers' keys in a `QueryClient`. */
export const ANSWERS = "tallymesh";

/**
 * After a transient failure, a query is retried `RETRIES_MAX` times, with pauses of up to
 * `PAUSE_MAX_MS`, and then every `RECOVERY_MS`.
 */
const RETRIES_MAX = 2;
const PAUSE_MAX_MS = 30_000;
const RECOVERY_MS = 30_000;

const isRefusal = (error: unknown): error is Problem =>
  error instanceof Problem && error.body.status < 500 && error.body.status !== 429;

const isLasting = (error: unknown) => error instanceof Problem && error.isLasting;

const pauseAfter = (failures: number, error: Error): number => {
  const asked = error instanceof Problem ? error.body.retry_after_ms : undefined;
  return Math.min(asked ?? 1_000 * 2 ** failures, PAUSE_MAX_MS);
};

export interface LiveOptions {
  enabled?: boolean | undefined;
  /** Use `false` for queries that keep changing: each change reopens the stream. */
  isPushed?: boolean | undefined;
  /**
   * How often to poll while no updates are pushed, in milliseconds. Off by default; meant for pages
   * behind a proxy that blocks streams.
   */
  pollMs?: number | undefined;
}

export type Live<Q extends Question = Question> = UseQueryResult<Answer> & {
  asked: Q;
  /** Empty until there is an answer. */
  rows: readonly Row[];
  /** How complete, how fresh and how exact the numbers are. */
  receipt: Receipt | undefined;
  /** Whether the answer is kept up to date. */
  isLive: boolean;
  /** When the answer was last known to be current, in epoch milliseconds. */
  freshAtMs: number;
};

const NO_ROWS: readonly Row[] = [];

/** Maximum number of queries remembered; a page has only a few at a time. */
const COARSER_MAX = 200;

/**
 * Queries that were rejected because no stored windows fit their step; for these the node chooses
 * another step.
 */
const coarser = new Set<string>();

const withAuto = (query: MetricQuery): MetricQuery => ({ ...query, step: "auto" });

/** Returns the query to send, taking earlier rejections into account. */
const asAnswerable = (question: Question): Question =>
  "metric" in question && coarser.has(pathOf(question)) ? withAuto(question) : question;

/** Returns the query to try after this error; null if another step would not help. */
function coarserAfter(error: unknown, question: Question): Question | null {
  const isOfStep =
    error instanceof Problem &&
    error.body.code === "grain_unavailable" &&
    error.body.field !== "from";
  if (!isOfStep || !("metric" in question) || !question.step || question.step === "auto")
    return null;
  if (coarser.size >= COARSER_MAX) coarser.clear();
  coarser.add(pathOf(question));
  return withAuto(question);
}

/**
 * The answer to `question`, asked again when the question changes. While that is under way the last
 * answer stays, marked by `isPlaceholderData`.
 */
export function useMetrics<Q extends Question>(
  question: Q,
  options: Pick<LiveOptions, "enabled"> = {},
): Live<Q> {
  return useLive(question, { ...options, isPushed: false });
}

/**
 * Like `useMetrics`, but kept up to date by the node. All queries of a page share one connection.
 */
export function useLive<Q extends Question>(question: Q, options: LiveOptions = {}): Live<Q> {
  const { enabled: isEnabled = true, isPushed = true, pollMs } = options;
  const reader = useReader();
  const client = useQueries();
  const asked = pathOf(question);
  const key = useMemo(() => [ANSWERS, reader.id, asked], [reader, asked]);
  // The query in the form that the node answers and streams.
  const answerable = asAnswerable(question);
  const told = pathOf(answerable);
  const isLive = useIsLive(answerable);
  const result = useQuery<Answer>(
    {
      queryKey: key,
      queryFn: async ({ signal }) => {
        // The first answer may be a minute old. Later ones must be fresh: the node's cached answer
        // can be older than what the stream has delivered since.
        const isOld = client.getQueryData(key) === undefined;
        try {
          return await reader.ask(asAnswerable(question), { signal, isOld });
        } catch (error) {
          const instead = coarserAfter(error, question);
          if (instead) return reader.ask(instead, { signal, isOld });
          throw error;
        }
      },
      enabled: isEnabled,
      // Another reader may be another user's.
      placeholderData: (last, query) => (query?.queryKey[1] === reader.id ? last : undefined),
      // The node may be on this machine, and so reachable even when the browser is offline.
      networkMode: "always",
      retry: (failures, error) => !isRefusal(error) && !isLasting(error) && failures < RETRIES_MAX,
      retryDelay: pauseAfter,
      refetchInterval: ({ state: { error } }) => {
        if (isLive || (error && !mayBeAnsweredLater(error))) return false;
        return pollMs ?? (error ? RECOVERY_MS : false);
      },
    },
    client,
  );
  // Only stream queries that the node has answered once: one bad query would get the whole stream
  // rejected.
  const isAnswered = isEnabled && result.data !== undefined && !result.isPlaceholderData;
  const isPushable =
    isAnswered && isPushed && !("limit" in question && (question.limit ?? 0) > LIVE_ROWS_MAX);
  useEffect(() => {
    if (!isPushable) return;
    return reader.feed.watch(told, (answer) => client.setQueryData(key, answer));
  }, [reader, client, key, told, isPushable]);
  // A broken stream usually means that the node is down: refetch at once, so that the page shows
  // it. A stream that was closed because the tab is hidden causes no refetch.
  useEffect(() => {
    if (!isLive) return;
    return () => {
      if (!reader.feed.isLive(told) && !globalThis.document?.hidden)
        void client.invalidateQueries({ queryKey: key });
    };
  }, [reader, client, key, told, isLive]);
  return {
    ...result,
    asked: question,
    rows: result.data?.data ?? NO_ROWS,
    receipt: result.data?.receipt,
    isLive,
    freshAtMs: Math.max(result.dataUpdatedAt, isAnswered ? reader.feed.freshMs(told) : 0),
  };
}
