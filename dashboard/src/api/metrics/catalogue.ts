import { z } from "zod";
import { request } from "../client/request";

const catalogueSchema = z.object({
  data: z.array(
    z.object({
      name: z.string(),
      meaning: z.string(),
      owner: z.string(),
      unit: z.string(),
      /** The events counted, for a user-defined metric. */
      events: z.array(z.string()),
      filter: z.array(z.string()),
      used_by: z.array(
        z.object({ kind: z.enum(["dashboard", "alert"]), name: z.string(), title: z.string() }),
      ),
      changed: z.object({ at: z.string(), by: z.string().nullable() }).nullable(),
    }),
  ),
});
const wordsSchema = z.object({
  meaning: z.string().default(""),
  owner: z.string().default(""),
  unit: z.string().default(""),
});
export type Words = z.infer<typeof wordsSchema>;
/** Replaces the description of a metric. */
export const describeMetric = (name: string, words: Words) =>
  request(`/v1/catalogue/${encodeURIComponent(name)}`, wordsSchema, {
    method: "PUT",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(words),
  });

export type DescribedMetric = z.infer<typeof catalogueSchema>["data"][number];
export const catalogue = (signal?: AbortSignal) =>
  request("/v1/catalogue", catalogueSchema, signal ? { signal } : {});
