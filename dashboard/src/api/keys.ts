// Lists, creates, rotates and revokes API keys, and fetches the permissions of the current key.
import { z } from "zod";
import { request } from "./client/request";
import { goOnWith } from "./client/session";

const scopeSchema = z.enum(["ingest", "query", "sql", "admin"]);
const narrowing = {
  events: z.array(z.string()).optional(),
  metrics: z.array(z.string()).optional(),
  queries: z.array(z.string()).optional(),
  filter: z.array(z.string()).optional(),
  origins: z.array(z.string()).optional(),
  rate: z.number().optional(),
};
const keySchema = z.object({
  id: z.string(),
  name: z.string(),
  tenant: z.string(),
  scopes: z.array(scopeSchema),
  ...narrowing,
  created: z.string(),
  expires: z.string().nullable(),
  expired: z.boolean(),
  /** When the key was last used on the node that answered. */
  last_used: z.string().nullable(),
});
export type Key = z.infer<typeof keySchema>;
export const keysSchema = z.object({ data: z.array(keySchema) });
export type Keys = z.infer<typeof keysSchema>;
export const keyMadeSchema = keySchema.extend({ key: z.string() });
export type KeyMade = z.infer<typeof keyMadeSchema>;
export const whoAmISchema = z.object({
  tenant: z.string(),
  scopes: z.array(scopeSchema),
  key: z.string().nullable(),
  needs_key: z.boolean(),
  runs_the_cluster: z.boolean(),
});
export type WhoAmI = z.infer<typeof whoAmISchema>;
/** The settings of a new key; an empty list means no restriction. */
export interface NewKey {
  name: string;
  scopes: Key["scopes"];
  events: string[];
  metrics: string[];
  origins: string[];
  /** The named queries or dashboards that the key gives access to. */
  queries?: string[];
  expires_in?: string;
}

const json = (method: string, body: unknown) => ({
  method,
  headers: { "content-type": "application/json" },
  body: JSON.stringify(body),
});
export const whoAmI = (headers: Record<string, string>) =>
  request("/v1/whoami", whoAmISchema, { headers });
export const keys = (signal?: AbortSignal) =>
  request("/v1/keys", keysSchema, signal ? { signal } : {});
export async function createKey(key: NewKey) {
  const made = await request("/v1/keys", keyMadeSchema, json("POST", key));
  if (key.scopes.includes("admin")) goOnWith(made.key);
  return made;
}
export const rotateKey = (id: string) =>
  request(`/v1/keys/${encodeURIComponent(id)}/rotate`, keyMadeSchema, json("POST", {}));
export const revokeKey = (id: string) =>
  request(`/v1/keys/${encodeURIComponent(id)}`, keySchema, { method: "DELETE" });
