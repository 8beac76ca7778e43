// Fetches raw events page by page.
import { z } from "zod";
import { keepDigits, numberOf } from "../../lib/longInteger";
import { request } from "../client/request";

export const eventsSchema = z.object({
  data: z.array(
    z.object({
      event: z.string(),
      timestamp: z.string(),
      received: z.string(),
      event_id: z.string().optional(),
      user_id: z.string().optional(),
      anonymous_id: z.string().optional(),
      session_id: z.string().optional(),
      source: z.string().optional(),
      device_type: z.string().optional(),
      country_code: z.string().optional(),
      value: z.preprocess(numberOf, z.number()).optional(),
      weight: z.number().optional(),
      schema_version: z.string().optional(),
      properties: z.record(z.string(), z.unknown()).optional(),
      properties_omitted: z.boolean().optional(),
    }),
  ),
  cursor: z.string().nullable(),
  receipt: z.object({
    complete: z.boolean(),
    from: z.string(),
    to: z.string(),
    searched_to: z.string().nullable(),
    kept_since: z.string().nullable(),
    lost: z.object({ from: z.string(), to: z.string() }).optional(),
    properties_omitted: z.boolean().optional(),
  }),
});
export type EventsPage = z.infer<typeof eventsSchema>;
export type EventRecord = EventsPage["data"][number];

/** Texts that programs print for a missing id, as in the node's `PLACEHOLDERS`. */
const PLACEHOLDERS = new Set(["null", "undefined", "None", "nil", "NaN", "[object Object]"]);

/** Returns the id of an event's person. A placeholder is none, because strangers share it. */
export const personOf = (event: EventRecord): string | undefined =>
  [event.user_id, event.anonymous_id].find((id) => id && !PLACEHOLDERS.has(id));

/** Fetches a page of events. `asked` is the query string without the paging parameters. */
export const events = (asked: string, cursor: string | null, signal?: AbortSignal) =>
  request(
    `/v1/events?${asked}${cursor ? `&cursor=${encodeURIComponent(cursor)}` : ""}`,
    eventsSchema,
    signal ? { signal } : {},
    keepDigits,
  );

/**
 * Gives each event a unique, stable key, since events need not have an id. An expanded event then
 * stays expanded as new ones arrive above it.
 */
export function named(shown: EventRecord[]): [string, EventRecord][] {
  const known = new Map<string, number>();
  return shown.map((event) => {
    const name = JSON.stringify([event.received, event.event, event.event_id]);
    const nth = (known.get(name) ?? 0) + 1;
    known.set(name, nth);
    return [`${name} ${nth}`, event];
  });
}
