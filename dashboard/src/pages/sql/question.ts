// The SQL page's query, as stored in the URL, so that a link shows the same result.
import { z } from "zod";
import { viewSchema } from "../../search/view";

/** Longer statements do not fit into a URL, which is sent to the server when the link is opened. */
export const TEXT_CHARS_MAX = 20_000;

export const sqlSearchSchema = viewSchema.extend({
  q: z.string().max(TEXT_CHARS_MAX).optional().catch(undefined),
  /** Values of its parameters. */
  values: z.record(z.string(), z.string()).optional().catch(undefined),
});
export type SqlSearch = z.infer<typeof sqlSearchSchema>;
