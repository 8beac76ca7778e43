// Fetches retention: how many people of each cohort come back in later periods.
import { useQuery } from "@tanstack/react-query";
import { z } from "zod";
import { request } from "../client/request";
import { REFETCH_MS, receiptSchema } from "./receipt";

const cellSchema = z.object({
  people: z.number(),
  share: z.number().nullable(),
  complete: z.boolean(),
});

export const retentionSchema = z.object({
  data: z.array(
    z.object({
      from: z.string(),
      people: z.number(),
      same_period: cellSchema.default({ people: 0, share: null, complete: false }),
      periods: z.array(cellSchema),
    }),
  ),
  mean: z.array(z.number().nullable()),
  receipt: receiptSchema,
});
export type Retention = z.infer<typeof retentionSchema>;

export const useRetention = (asked: string | null) =>
  useQuery({
    queryKey: ["retention", asked],
    queryFn: ({ signal }) => request(`/v1/retention?${asked}`, retentionSchema, { signal }),
    enabled: asked !== null,
    placeholderData: (old) => old,
    refetchInterval: REFETCH_MS,
    retry: false,
  });
