// Fetches funnels, estimates of slow ones, and the explanation of why people dropped out.
import { useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { z } from "zod";
import { request } from "../client/request";
import { receiptSchema } from "./receipt";

const funnelStepSchema = z.object({
  event: z.string(),
  people: z.number(),
  from_previous: z.number().nullable(),
  median_s: z.number().nullable(),
  dropped: z.number(),
  open: z.number(),
  excluded: z.number(),
});
export type FunnelStep = z.infer<typeof funnelStepSchema>;

export const funnelSchema = z.object({
  /** The largest groups first. */
  data: z.array(
    z.object({
      group: z.record(z.string(), z.string().nullable()).optional(),
      rest: z.boolean().optional(),
      conversion: z.number().nullable(),
      conversion_settled: z.number().nullable(),
      steps: z.array(funnelStepSchema),
      series: z
        .array(
          z.object({
            time: z.string(),
            people: z.array(z.number()),
            open: z.number(),
            conversion: z.number().nullable(),
          }),
        )
        .optional(),
    }),
  ),
  receipt: receiptSchema,
});
export type Funnel = z.infer<typeof funnelSchema>;
export type FunnelGroup = Funnel["data"][number];

export const explainedSchema = z.object({
  data: z.array(
    z.object({
      person: z.object({
        user_id: z.string().optional(),
        anonymous_id: z.string().optional(),
        session_id: z.string().optional(),
      }),
      reached: z.number(),
      state: z.enum(["never_entered", "converted", "open", "excluded", "dropped"]),
      why: z.string(),
      events: z.array(
        z.object({ timestamp: z.string(), event: z.string(), step: z.number().nullable() }),
      ),
    }),
  ),
  receipt: receiptSchema,
});
export type Explained = z.infer<typeof explainedSchema>;

const POLL_MS = 5_000;
/** Limits the load from one page: the node spends at most 1/N of its time on it. */
const SHARE_OF_TIME = 20;
/**
 * A funnel that takes longer than this is only refreshed on schedule, not on new events, in
 * milliseconds.
 */
export const HEAVY_MS = 1_000;

/** The answer carries its query, because it is still shown while the next one is loading. */
const ask = async (asked: string, signal: AbortSignal) => ({
  ...(await request(`/v1/funnel?${asked}&cache=on`, funnelSchema, { signal })),
  asked,
});

/** Fetches a funnel and refreshes it as events arrive: the slower the query, the less often. */
export function useFunnel(asked: string | null) {
  return useQuery({
    queryKey: ["funnel", asked],
    queryFn: ({ signal }) => ask(asked ?? "", signal),
    enabled: asked !== null,
    placeholderData: (old) => old,
    refetchInterval: ({ state }) =>
      Math.max(POLL_MS, SHARE_OF_TIME * (state.data?.receipt.took_ms ?? 0)),
    retry: false,
  });
}

/** An estimate samples one in this many people. */
export const SAMPLE = 32;
/** With fewer people than this, neither an estimate nor a change is reliable. */
export const PEOPLE_MIN = 30;
const ESTIMATE_AFTER_MS = 300;

/**
 * Estimates a funnel whose first exact answer is slow; returns nothing once that answer arrives.
 */
export function useEstimate(asked: string | null, isAnswered: boolean) {
  const awaited = isAnswered ? null : asked;
  const [late, setLate] = useState<string | null>(null);
  useEffect(() => {
    const timer = setTimeout(() => setLate(awaited), ESTIMATE_AFTER_MS);
    return () => {
      clearTimeout(timer);
      setLate(null);
    };
  }, [awaited]);
  const { data } = useQuery({
    queryKey: ["funnel estimate", awaited],
    queryFn: ({ signal }) => ask(`${awaited}&sample=${SAMPLE}`, signal),
    enabled: awaited !== null && late === awaited,
    staleTime: Number.POSITIVE_INFINITY,
    gcTime: 0,
    retry: false,
  });
  return (data?.data[0]?.steps[0]?.people ?? 0) >= SAMPLE * PEOPLE_MIN ? data : undefined;
}

export const explain = (asked: string, signal: AbortSignal) =>
  request(`/v1/funnel/explain?${asked}`, explainedSchema, { signal });
