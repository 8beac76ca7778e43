// Fetches the available metrics and their dimensions.
import { z } from "zod";
import { request } from "../client/request";

export const catalogueSchema = z.object({
  metrics: z.array(
    z.object({
      name: z.string(),
      kind: z.string(),
      description: z.string().nullish(),
      dimensions: z.array(z.string()),
      events: z.array(z.string()).optional(),
      /**
       * Created automatically because a dashboard keeps showing it; there is no need to query it by
       * name.
       */
      automatic: z.boolean().optional(),
      cardinality: z.number().nullish(),
    }),
  ),
});
export type Catalogue = z.infer<typeof catalogueSchema>;
export type Metric = Catalogue["metrics"][number];

/** Fetches all metrics: the user-defined ones, and one for each event. */
export const allMetrics = async (signal?: AbortSignal) => {
  const { metrics } = await request("/v1/metrics", catalogueSchema, signal ? { signal } : {});
  return { metrics: metrics.filter(({ automatic }) => !automatic) };
};
