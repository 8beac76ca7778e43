// Figures that are divided by each other, or subtracted, have to be of the same shards. An answer
// tells how many gave it and not which, so only whole ones fit.
import { ANSWERS, type Answer, queryString } from "@tallymesh/react";
import { notifyManager, useQueryClient } from "@tanstack/react-query";
import { useCallback, useRef, useSyncExternalStore } from "react";
import type { Result } from "./useAnswer";

/** Whether every shard has answered. */
export const isWhole = (answer: Answer | undefined): boolean =>
  answer !== undefined && answer.receipt.shards.answered >= answer.receipt.shards.asked;

type Part = Pick<Result, "asked" | "data" | "isPlaceholderData">;

export interface Together {
  /** What was asked. */
  asked: string;
  answers: (Answer | undefined)[];
  /**
   * `held`: the last ones that were whole, while shards are missing; `partial`: there are none, and
   * these must not be divided.
   */
  state: "whole" | "held" | "partial";
}

/** The answers to show together, given the `last` that were whole. */
export function together(parts: readonly Part[], last: Together | null): Together {
  const asked = parts.map((part) => queryString(part.asked)).join("\n");
  const answers = parts.map((part) => part.data);
  // A changed question is answered one by one: until all are there, the picture is the old one.
  const isChanging = parts.some((part) => part.isPlaceholderData);
  if (!isChanging && answers.every(isWhole)) return { asked, answers, state: "whole" };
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
      return answer !== undefined && !isWhole(answer);
    });
  return useSyncExternalStore(subscribe, lacks);
}
