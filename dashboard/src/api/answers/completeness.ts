// Decides which answers may be combined. Figures that are divided or subtracted must come from the
// same shards. An answer reports how many shards contributed but not which, so only complete
// answers can be combined.
import { ANSWERS, type Answer, queryString, type Receipt } from "@tallymesh/react";
import { notifyManager, useQueryClient } from "@tanstack/react-query";
import { useCallback, useRef, useSyncExternalStore } from "react";
import type { Result } from "./useAnswer";

export const lacksShards = ({ receipt }: Answer) => receipt.shards.answered < receipt.shards.asked;

/** Whether every shard has answered, and could read all its files. */
const isWhole = (answer: Answer | undefined): boolean =>
  answer !== undefined && !lacksShards(answer) && !answer.receipt.archived?.length;

const isOfRaw = (answer: Answer | undefined) => answer?.receipt.sources.includes("raw");

/** Whether expiry has cut the compared period, but not the range. One `complete` covers both. */
export const lacksOnlyCompared = ({
  compared,
  kept_since,
  from,
  lost,
  uncounted,
}: Receipt): boolean =>
  Boolean(compared) &&
  !lost &&
  !uncounted?.length &&
  Date.parse(kept_since ?? "") <= Date.parse(from);

/** Whether answers cover the same events. Raw events expire long before their counts do. */
function coverSame(answers: (Answer | undefined)[], isCut: (receipt: Receipt) => boolean): boolean {
  const lacksRaw = answers.some((answer) => answer && isCut(answer.receipt) && isOfRaw(answer));
  return answers.every(isWhole) && (!lacksRaw || answers.every(isOfRaw));
}

/** Whether the values for the range itself may be combined. */
export const canCombine = (...answers: (Answer | undefined)[]): boolean =>
  coverSame(answers, (receipt) => receipt.complete === false && !lacksOnlyCompared(receipt));

/** Whether the values for the compared period may be combined, too. */
export const canCombineCompared = (...answers: (Answer | undefined)[]): boolean =>
  coverSame(answers, (receipt) => !receipt.complete);

type Part = Pick<Result, "asked" | "data" | "isPlaceholderData">;

export interface Together {
  /** Identifies the queries that these answers belong to. */
  asked: string;
  answers: (Answer | undefined)[];
  /**
   * `held`: shards are missing, so these are the last complete answers; `partial`: there are no
   * complete answers, and these must not be divided.
   */
  state: "whole" | "held" | "partial";
}

/** Returns the answers to show together, given the `last` complete set. */
export function together(parts: readonly Part[], last: Together | null): Together {
  const asked = parts.map((part) => queryString(part.asked)).join("\n");
  const answers = parts.map((part) => part.data);
  // After a query changes, answers arrive one by one: keep the old chart until all have arrived.
  const isChanging = parts.some((part) => part.isPlaceholderData);
  if (!isChanging && canCombine(...answers)) return { asked, answers, state: "whole" };
  if (last && (isChanging || last.asked === asked))
    return { ...last, state: isChanging ? last.state : "held" };
  return { asked, answers, state: "partial" };
}

export function useTogether(...parts: Part[]): Together {
  const last = useRef<Together | null>(null);
  const now = together(parts, last.current);
  if (now.state === "whole") last.current = now;
  return now;
}

/** Whether an answer that the page shows lacks shards. */
export function useLacksShards(): boolean {
  const cache = useQueryClient().getQueryCache();
  const subscribe = useCallback(
    (listener: () => void) => cache.subscribe(() => notifyManager.schedule(listener)),
    [cache],
  );
  const lacks = () =>
    cache.findAll({ queryKey: [ANSWERS], type: "active" }).some(({ state }) => {
      const answer = state.data as Answer | undefined;
      return answer !== undefined && lacksShards(answer);
    });
  return useSyncExternalStore(subscribe, lacks);
}
