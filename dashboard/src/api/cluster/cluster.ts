import { z } from "zod";
import { request } from "../client/request";

const tierSchema = z.object({
  bytes: z.number(),
  windows: z.number(),
  from: z.string().nullable(),
  raw: z.object({ bytes: z.number(), events: z.number(), from: z.string().nullable() }),
});

export const clusterSchema = z.object({
  name: z.string(),
  replication: z.number(),
  nodes: z.array(
    z.object({
      id: z.string(),
      name: z.string(),
      version: z.string().nullable(),
      alive: z.boolean(),
      /** How long this has been the case. */
      since_ms: z.number().nullable(),
      ready: z.boolean(),
      led_shards: z.number(),
      replicas: z.number(),
      draining: z.boolean(),
      read_only: z.boolean(),
    }),
  ),
  shards: z.array(
    z.object({
      shard: z.number(),
      leader: z.string().nullable(),
      replicas: z.array(
        z.object({
          node: z.string(),
          role: z.enum(["leader", "follower", "learner"]),
          lag: z.number().nullable(),
          stopped: z.string().nullable(),
        }),
      ),
      joining: z.array(z.object({ node: z.string() })),
      term: z.number().nullable(),
      commit: z.number().nullable(),
      applied: z.number().nullable(),
      lag: z.number().nullable(),
      last_snapshot: z.string().nullable(),
      stopped: z.string().nullable(),
      events: z.number().nullable(),
      watermark: z.string().nullable(),
      /** Where its windows and raw events are. */
      tiers: z
        .object({
          hot: tierSchema,
          warm: tierSchema,
          cold: tierSchema,
          files_to_rewrite: z.number().optional(),
        })
        .nullable(),
      last_failover: z
        .object({ at: z.string(), from: z.string(), to: z.string(), gap_ms: z.number() })
        .nullable(),
    }),
  ),
  history_store: z
    .object({
      place: z.string(),
      last_stored: z.string().nullable(),
      cached_bytes: z.number().default(0),
      failure: z.string().nullable(),
    })
    .nullable(),
  clickhouse: z
    .object({
      database: z.string(),
      waiting: z.number(),
      lag_ms: z.number(),
      last_written: z.string().nullable(),
      last_compared: z.string().nullable(),
      trouble: z.string().nullable(),
    })
    .nullish(),
  /** The latest complete backup; older nodes omit this. */
  last_backup: z.object({ made: z.string(), place: z.string(), bytes: z.number() }).nullish(),
  /** Event names whose counting is spread over several shards; older nodes omit this. */
  hot_events: z
    .array(z.object({ event: z.string(), shards: z.number(), from: z.string().nullable() }))
    .optional(),
  /** What needs attention according to the node that answers; older nodes omit this. */
  warnings: z.array(z.string()).optional(),
  /** The latest first. */
  takeovers: z.array(
    z.object({
      at: z.string(),
      from: z.string(),
      lost: z.boolean(),
      to: z.array(z.object({ node: z.string(), shards: z.array(z.number()) })),
      gap_ms: z.number(),
    }),
  ),
});
export type Cluster = z.infer<typeof clusterSchema>;
export type Shard = Cluster["shards"][number];
export type Takeover = Cluster["takeovers"][number];

export const cluster = (signal?: AbortSignal) =>
  request("/v1/cluster", clusterSchema, signal ? { signal } : {});
