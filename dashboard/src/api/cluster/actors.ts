import { z } from "zod";
import { request } from "../client/request";

export const actorsSchema = z.object({
  data: z.array(
    z.object({
      node: z.string(),
      parent: z.string(),
      name: z.string(),
      state: z.enum(["running", "restarting", "failed", "ended"]),
      restarts: z.number(),
      failure: z.string().nullable(),
      waiting: z.object({ count: z.number(), unit: z.string() }).nullable(),
    }),
  ),
});
export type Actors = z.infer<typeof actorsSchema>;
export type Actor = Actors["data"][number];

export const actors = (signal?: AbortSignal) =>
  request("/v1/cluster/actors", actorsSchema, signal ? { signal } : {});
