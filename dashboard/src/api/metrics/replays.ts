// Lists replays (which recompute windows from raw events), and saves a query as a metric.
import { z } from "zod";
import { request } from "../client/request";

const days = { first: z.string(), last: z.string() };
const replaySchema = z.object({
  metric: z.string(),
  state: z.enum(["planned", "running", "done", "failed"]),
  days: z.array(z.object(days)),
  other_events: z.number().optional(),
  left_out: z.array(z.object({ ...days, why: z.string() })),
  events: z.number(),
  read: z.number(),
  failure: z.string().nullable(),
});
export type Replay = z.infer<typeof replaySchema>;
const replaysSchema = z.object({ data: z.array(replaySchema) });
export type Replays = z.infer<typeof replaysSchema>;
const keptSchema = z.object({ definition: z.object({ name: z.string() }), replay: replaySchema });

export const replays = (signal?: AbortSignal) =>
  request("/v1/replays", replaysSchema, signal ? { signal } : {});
/** Saves a `/v1/query` query as a metric. If no name is given, the node chooses one. */
export const keepQuery = ({ query, name }: { query: string; name: string }) =>
  request(`/v1/query/keep?${query}${name ? `&as=${encodeURIComponent(name)}` : ""}`, keptSchema, {
    method: "POST",
  });
