// Fetches session statistics: count, duration and bounces.
import { useQuery } from "@tanstack/react-query";
import { z } from "zod";
import { request } from "../client/request";
import { REFETCH_MS, receiptSchema } from "./receipt";

export const sessionsSchema = z.object({
  data: z.array(
    z.object({
      time: z.string().optional(),
      group: z.record(z.string(), z.string().nullable()).optional(),
      rest: z.boolean().optional(),
      sessions: z.number(),
      people: z.number().nullable(),
      events_per_session: z.number().nullable(),
      median_duration_s: z.number().nullable(),
      bounce_rate: z.number().nullable(),
      long: z.number(),
    }),
  ),
  receipt: receiptSchema,
});
export type Sessions = z.infer<typeof sessionsSchema>;

export const useSessions = (asked: string) =>
  useQuery({
    queryKey: ["sessions", asked],
    queryFn: ({ signal }) => request(`/v1/sessions?${asked}`, sessionsSchema, { signal }),
    placeholderData: (old) => old,
    refetchInterval: REFETCH_MS,
    retry: false,
  });
