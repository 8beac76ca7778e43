// What the page asks, as its address has it: whoever gets the link sees the same.
import { z } from "zod";
import { viewSchema } from "../../search/view";

/**
 * Longer texts do not fit into an address, which is asked for again when somebody opens the link.
 */
export const TEXT_CHARS_MAX = 20_000;

export const sqlSearchSchema = viewSchema.extend({
  q: z.string().max(TEXT_CHARS_MAX).optional().catch(undefined),
  /** Values of its parameters. */
  values: z.record(z.string(), z.string()).optional().catch(undefined),
});
export type SqlSearch = z.infer<typeof sqlSearchSchema>;
