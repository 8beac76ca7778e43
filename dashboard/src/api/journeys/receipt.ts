// The receipt and the refresh interval that funnels, sessions, retention and paths have in common.
import { z } from "zod";

export const receiptSchema = z.object({
  complete: z.boolean(),
  from: z.string(),
  to: z.string(),
  shards: z.object({ asked: z.number(), answered: z.number() }),
  kept_since: z.string().nullable(),
  events: z.number(),
  /** Older nodes omit this. */
  nameless_events: z.number().default(0),
  linked: z.number(),
  flagged_people: z.number(),
  sampled: z.number(),
  cache_age_ms: z.number().nullable(),
  took_ms: z.number(),
});
export type JourneyReceipt = z.infer<typeof receiptSchema>;

/**
 * Minimum time between automatic refreshes, in milliseconds: queries about people read many events.
 */
export const REFETCH_MS = 60_000;
