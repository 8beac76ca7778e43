import { z } from "zod";
import { request } from "../client/request";

export const deadLettersSchema = z.object({
  data: z.array(
    z.object({
      id: z.string(),
      arrived: z.string(),
      code: z.string(),
      field: z.string().nullish(),
      detail: z.string(),
      index: z.number(),
      request_id: z.string(),
      truncated: z.boolean(),
      raw: z.string(),
    }),
  ),
  cursor: z.string().nullable(),
  total: z.number(),
  bytes: z.number(),
  dropped: z.number(),
  unreached: z.array(z.string()).optional(),
});
export type DeadLetters = z.infer<typeof deadLettersSchema>;
export type DeadLetter = DeadLetters["data"][number];

export const retriedSchema = z.object({
  retried: z.number(),
  accepted: z.number(),
  duplicates: z.number(),
  still_rejected: z.number(),
  not_retryable: z.number(),
  unreached: z.array(z.string()).optional(),
});
export type Retried = z.infer<typeof retriedSchema>;

export const deadLetters = (cursor: string | null, signal?: AbortSignal) =>
  request(
    `/v1/dead-letters?limit=50${cursor ? `&cursor=${encodeURIComponent(cursor)}` : ""}`,
    deadLettersSchema,
    signal ? { signal } : {},
  );
export const retryDeadLetters = (ids: string[] | null) =>
  request("/v1/dead-letters/retry", retriedSchema, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(ids ? { ids } : {}),
  });
