import { z } from "zod";

export const healthSchema = z.object({
  status: z.enum(["ok", "degraded", "failing"]),
  reasons: z.array(z.string()).optional(),
  /**
   * Issues that need attention although everything works, such as a metric over its cardinality
   * budget.
   */
  warnings: z.array(z.string()).optional(),
  /** Nodes of the fleet that this one does not reach. */
  unreached: z.array(z.string()).optional(),
  /** Null unless the caller operates the cluster. */
  buffered_events: z.number().nullable(),
  last_flush: z.string().nullable(),
  node: z.string(),
  version: z.string(),
  shards: z.object({ total: z.number(), leading: z.number(), stopped: z.number() }),
});
export type Health = z.infer<typeof healthSchema>;
