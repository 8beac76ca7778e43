// Lists imports and deletions, and deletes the events of an import.
import { z } from "zod";
import { request } from "../client/request";

const importsSchema = z.object({
  data: z.array(
    z.object({
      group: z.object({ import_label: z.string().nullable() }),
      values: z.object({ events: z.number() }),
    }),
  ),
});

const deletionSchema = z.object({
  name: z.string(),
  state: z.enum(["planned", "running", "done", "failed"]),
  events: z.number(),
  days: z.array(z.object({ day: z.string(), event: z.string(), events: z.number() })),
  to_read: z.number(),
  read: z.number(),
  stays: z.array(z.string()),
  began: z.string(),
  failure: z.string().nullable(),
  waits: z.string().nullish(),
  preview: z.unknown().optional(),
});
export type Deletion = z.infer<typeof deletionSchema>;
const deletionsSchema = z.object({ data: z.array(deletionSchema) });

/** Fetches the import labels of the last 30 days, with the number of events for each. */
export const imports = async (signal?: AbortSignal) => {
  const question =
    "metric=*&range=30d&agg=events&group_by=import_label&filter=!import_label:&limit=100";
  const { data } = await request(`/v1/query?${question}`, importsSchema, signal ? { signal } : {});
  return data.flatMap(({ group, values }) =>
    group.import_label === null ? [] : [{ label: group.import_label, events: values.events }],
  );
};
export type Import = Awaited<ReturnType<typeof imports>>[number];

export const deletions = (signal?: AbortSignal) =>
  request("/v1/events/deletions", deletionsSchema, signal ? { signal } : {});

/**
 * Removes the events with a label. With `isTrial`, only reports what would be removed. With the
 * `preview` of such a trial, events that have arrived since then stay.
 */
export const takeBack = (asked: { label: string; isTrial: boolean; preview?: unknown }) =>
  request("/v1/events/delete", deletionSchema, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify({ import: asked.label, dry_run: asked.isTrial, preview: asked.preview }),
  });
