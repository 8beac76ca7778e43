// Fetches event schemas, and how the events received deviate from them.
import { z } from "zod";
import { request } from "../client/request";

export const schemasSchema = z.object({
  data: z.array(
    z.object({
      event: z.string(),
      /** The newest first. */
      schemas: z.array(
        z.object({
          schema: z.object({
            event: z.string(),
            version: z.string(),
            mode: z.enum(["observe", "warn", "enforce"]),
            owner: z.string().optional(),
          }),
          found: z.object({
            checked: z.number(),
            differing: z.number(),
            differences: z.array(
              z.object({
                field: z.string(),
                code: z.string(),
                detail: z.string(),
                events: z.number(),
                sources: z.array(z.string().nullable()),
              }),
            ),
          }),
        }),
      ),
      samples: z.number(),
    }),
  ),
});
export type Schemas = z.infer<typeof schemasSchema>;
export type HeldSchema = Schemas["data"][number]["schemas"][number];
export const schemas = (signal?: AbortSignal) =>
  request("/v1/schemas", schemasSchema, signal ? { signal } : {});
