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
import { keepPreviousData, type UseQueryResult, useQuery } from "@tanstack/react-query";
import { useEffect, useMemo } from "react";
import { useIsLive, useQueries, useReader } from "./context.js";

/** Begins the keys of all answers in a `QueryClient`. */
export const ANSWERS = "tallymesh";

/**
 * After a failure that may pass, the question is asked again: so many times at once, with pauses up
 * to the longest, then every so often.
 */
const RETRIES_MAX = 2;
const PAUSE_MAX_MS = 30_000;
const RECOVERY_MS = 30_000;

const isRefusal = (error: unknown): error is Problem =>
  error instanceof Problem && error.body.status < 500 && error.body.status !== 429;

const pauseAfter = (failures: number, error: Error): number => {
  const asked = error instanceof Problem ? error.body.retry_after_ms : undefined;
  return Math.min(asked ?? 1_000 * 2 ** failures, PAUSE_MAX_MS);
};

export interface LiveOptions {
  enabled?: boolean | undefined;
  /** `false` for questions that change by themselves: each change has the stream opened anew. */
  isPushed?: boolean | undefined;
  /**
   * How often to ask while nothing pushes, in milliseconds. Not at all, unless this is given: that
   * is for pages behind something that does not let streams through.
   */
  pollMs?: number | undefined;
}

export type Live<Q extends Question = Question> = UseQueryResult<Answer> & {
  asked: Q;
  /** None while there is no answer. */
  rows: readonly Row[];
  /** How complete, how fresh and how exact the numbers are. */
  receipt: Receipt | undefined;
  /** Whether the answer is kept up to date. */
  isLive: boolean;
  /** As of when the answer is known to hold, epoch milliseconds. */
  freshAtMs: number;
};

const NO_ROWS: readonly Row[] = [];

/** Questions remembered; a page has a few at a time. */
const COARSER_MAX = 200;

/**
 * Those that were refused because no windows are kept that give their step: the node chooses
 * another.
 */
const coarser = new Set<string>();

const withAuto = (query: MetricQuery): MetricQuery => ({ ...query, step: "auto" });

/** The question as it is to be asked, by what is known of it. */
const asAnswerable = (question: Question): Question =>
  "metric" in question && coarser.has(pathOf(question)) ? withAuto(question) : question;

/** The question to ask after this refusal; null when another step would not help. */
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

/** The same, kept up to date by the node. All questions of a page share one connection. */
export function useLive<Q extends Question>(question: Q, options: LiveOptions = {}): Live<Q> {
  const { enabled: isEnabled = true, isPushed = true, pollMs } = options;
  const reader = useReader();
  const client = useQueries(reader);
  const asked = pathOf(question);
  const key = useMemo(() => [ANSWERS, reader.id, asked], [reader, asked]);
  // As the node answers it, and tells on its stream.
  const answerable = asAnswerable(question);
  const told = pathOf(answerable);
  const isLive = useIsLive(answerable);
  const result = useQuery<Answer>(
    {
      queryKey: key,
      queryFn: async ({ signal }) => {
        // The first picture may be of a minute ago. What replaces one has to be newer: the node's
        // kept answer can be older than what the stream has told since.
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
      placeholderData: keepPreviousData,
      // The node may well be on this machine: it answers also where the browser sees no network.
      networkMode: "always",
      retry: (failures, error) => !isRefusal(error) && failures < RETRIES_MAX,
      retryDelay: pauseAfter,
      refetchInterval: ({ state: { error } }) => {
        if (isLive || (error && !mayBeAnsweredLater(error))) return false;
        return pollMs ?? (error ? RECOVERY_MS : false);
      },
    },
    client,
  );
  // Only what the node has answered once goes on the stream: one bad question would have it refused
  // for all.
  const isAnswered = isEnabled && result.data !== undefined && !result.isPlaceholderData;
  const isPushable =
    isAnswered && isPushed && !("limit" in question && (question.limit ?? 0) > LIVE_ROWS_MAX);
  useEffect(() => {
    if (!isPushable) return;
    return reader.feed.watch(told, (answer) => client.setQueryData(key, answer));
  }, [reader, client, key, told, isPushable]);
  // A stream that breaks off is most often a node that is gone: ask at once, so that the page says
  // so. One that ends because nobody looks asks nothing.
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
