import { z } from "zod";
import { request } from "../client/request";

const layerNames = z.enum([
  "log",
  "memory",
  "snapshot",
  "replicas",
  "warm",
  "cold",
  "tables",
  "clickhouse",
]);
export const auditSchema = z.object({
  result: z.enum(["agrees", "differs", "unknown", "none"]),
  differs_in: layerNames.nullable(),
  began: z.string().nullable(),
  took_ms: z.number().nullable(),
  from: z.string().nullable(),
  to: z.string().nullable(),
  running: z.object({ copies: z.number(), done: z.number() }).nullable(),
  next: z.string().nullable(),
  layers: z.array(
    z.object({
      layer: layerNames,
      compared: z.number(),
      unknown: z.number(),
      why_unknown: z.string().nullable(),
      items: z.number(),
      bytes: z.number(),
      events: z.number().nullable(),
      expected: z.number().nullable(),
      from: z.string().nullable(),
    }),
  ),
  differences: z.array(
    z.object({
      layer: layerNames,
      node: z.string(),
      shard: z.number(),
      metric: z.string().nullable(),
      is_defined: z.boolean(),
      window: z.string().nullable(),
      grain: z.string().nullable(),
      expected: z.number().nullable(),
      found: z.number().nullable(),
      what: z.string(),
      advice: z.string(),
    }),
  ),
  differences_total: z.number(),
  /** `missing`: why a node's part is not known. */
  nodes: z.array(z.object({ node: z.string(), missing: z.string().nullable() })),
});
export type Audit = z.infer<typeof auditSchema>;
export type AuditedLayer = Audit["layers"][number];

export const audit = (signal?: AbortSignal) =>
  request("/v1/audit", auditSchema, signal ? { signal } : {});
export const beginAudit = () => request("/v1/audit", auditSchema, { method: "POST" });
export const cancelAudit = () => request("/v1/audit", auditSchema, { method: "DELETE" });
