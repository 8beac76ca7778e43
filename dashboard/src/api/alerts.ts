// API calls for alert rules, their incidents, silences and notification channels.
import { z } from "zod";
import { request } from "./client/request";

const watchedSchema = z.object({
  metric: z.string().default(""),
  /** Instead of a metric: a formula or a PromQL expression. */
  formula: z.string().optional(),
  promql: z.string().optional(),
  /** The steps of a funnel, and the time allowed to complete them. */
  funnel: z.string().optional(),
  window: z.string().optional(),
  /** The name of the value in notifications. */
  name: z.string().optional(),
  agg: z.string(),
  over: z.string(),
  per: z.string().optional(),
  group_by: z.array(z.string()).optional(),
  filter: z.array(z.string()).optional(),
  tz: z.string().optional(),
});
export const ruleSchema = z.looseObject({
  query: watchedSchema,
  when: z.string().default(""),
  /** In place of the query: a condition on what nodes report. */
  fleet: z.string().optional(),
  for: z.string().optional(),
  severity: z.enum(["critical", "error", "warning", "info"]).default("warning"),
  to: z.array(z.string()).optional(),
  min_events: z.number().optional(),
  /** What to do when the value cannot be determined. */
  unknown: z.enum(["keep", "alert"]).optional(),
  clear: z.string().optional(),
  repeat: z.string().optional(),
  description: z.string().optional(),
  runbook: z.string().optional(),
});
export type Rule = z.infer<typeof ruleSchema>;

const causeSchema = z.object({
  /** When the search for causes ran. */
  at: z.string(),
  /** Likely causes, the most striking first. */
  suspects: z.array(
    z.object({
      dimension: z.string(),
      value: z.string().nullable(),
      /** When the change began; the alert may have fired much later. */
      since: z.string(),
      now: z.number(),
      expected: z.number(),
    }),
  ),
  /** Properties that were looked at. */
  looked: z.array(z.string()),
});
export type Cause = z.infer<typeof causeSchema>;

const deliverySchema = z.object({
  channel: z.string(),
  state: z.enum(["waiting", "taken", "refused", "forgotten"]),
  at: z.string().nullable(),
  /** The response of a channel that rejected the message. */
  answer: z.string().nullable(),
});
export type Delivery = z.infer<typeof deliverySchema>;

const incidentSchema = z.object({
  id: z.string(),
  rule: z.string(),
  /** The metrics that the rule watches. */
  metrics: z.array(z.string()).default([]),
  from: z.string(),
  to: z.string().nullable(),
  /** The incident is ongoing, but nobody is notified. */
  silenced: z.boolean().default(false),
  groups: z.array(
    z.object({
      group: z.record(z.string(), z.string().nullable()),
      from: z.string(),
      to: z.string().nullable(),
      says: z.string(),
    }),
  ),
  more: z.number(),
  told: z.array(z.string()),
  // Older nodes omit this.
  deliveries: z.array(deliverySchema).default([]),
  cause: causeSchema.nullable().default(null),
});
export type Incident = z.infer<typeof incidentSchema>;

const alertSchema = z.object({
  name: z.string(),
  version: z.number(),
  rule: ruleSchema,
  state: z.enum(["ok", "pending", "firing", "silenced", "unknown"]),
  since: z.string().nullable(),
  /** When the rule can first be evaluated, if it does not have enough history yet. */
  judged_from: z.string().nullable().default(null),
  troubles: z.array(z.string()),
  incident: incidentSchema.nullable(),
});
export type Alert = z.infer<typeof alertSchema>;

export const alertsSchema = z.object({ data: z.array(alertSchema) });
export const incidentsSchema = z.object({ data: z.array(incidentSchema) });
const savedSchema = z.object({ alert: alertSchema, warnings: z.array(z.string()) });
export const templatesSchema = z.object({
  data: z.array(
    z.object({
      name: z.string(),
      title: z.string(),
      rules: z.array(z.object({ name: z.string(), rule: ruleSchema })),
    }),
  ),
});
export const triedSchema = z.object({
  from: z.string(),
  to: z.string(),
  incidents: z.array(incidentSchema),
  messages: z.number(),
  step_s: z.number(),
  lines: z.array(
    z.object({
      group: z.record(z.string(), z.string().nullable()),
      values: z.array(z.number().nullable()),
      expected: z.array(z.number().nullable()),
    }),
  ),
  warnings: z.array(z.string()),
  /** Set if the rule needs more history, with the time from which there will be enough. */
  young: z
    .object({ needs: z.string(), judged_from: z.string().nullable() })
    .nullable()
    .default(null),
});
export type Tried = z.infer<typeof triedSchema>;
const channelSchema = z.object({
  name: z.string(),
  kind: z.string(),
  host: z.string(),
  last: z.string().nullable(),
  failure: z.string().nullable(),
});
export type Channel = z.infer<typeof channelSchema>;
export const channelsSchema = z.object({
  data: z.array(channelSchema),
  /** Whether a mail channel needs only its recipients. */
  mail: z.boolean().default(false),
});
const sentSchema = z.object({ sent: z.boolean(), failure: z.string().nullable() });
const silencesSchema = z.object({
  data: z.array(
    z.object({
      /** `*` is every alert. */
      rule: z.string(),
      labels: z.record(z.string(), z.string()),
      until: z.string().nullable(),
      weekly: z.unknown(),
      why: z.string(),
    }),
  ),
});
export type Silence = z.infer<typeof silencesSchema>["data"][number];

const json = (method: string, body: unknown) => ({
  method,
  headers: { "content-type": "application/json" },
  body: JSON.stringify(body),
});
const at = (kind: "alerts" | "channels", name: string) => `/v1/${kind}/${encodeURIComponent(name)}`;
const read = (signal?: AbortSignal) => (signal ? { signal } : {});

export const alerts = (signal?: AbortSignal) => request("/v1/alerts", alertsSchema, read(signal));
export const incidents = (signal?: AbortSignal) =>
  request("/v1/incidents", incidentsSchema, read(signal));
export const findCause = (incident: string, signal?: AbortSignal) =>
  request(`/v1/incidents/${encodeURIComponent(incident)}/cause`, causeSchema, read(signal));
export const templates = (signal?: AbortSignal) =>
  request("/v1/alerts/templates", templatesSchema, read(signal));
export const channels = (signal?: AbortSignal) =>
  request("/v1/channels", channelsSchema, read(signal));
export const saveAlert = ({
  name,
  rule,
  version,
}: {
  name: string;
  rule: Rule;
  version?: number;
}) =>
  request(
    `${at("alerts", name)}${version === undefined ? "" : `?version=${version}`}`,
    savedSchema,
    json("PUT", rule),
  );
export const removeAlert = (name: string) =>
  request(at("alerts", name), alertsSchema, { method: "DELETE" });
export const tryRule = (rule: Rule, range: string, signal?: AbortSignal) =>
  request("/v1/alerts/test", triedSchema, { ...json("POST", { rule, range }), ...read(signal) });
export const silences = (signal?: AbortSignal) =>
  request("/v1/silences", silencesSchema, read(signal));
/** Silences an alert; with an empty `lasts`, until somebody ends the silence. */
export const silence = ({ name, lasts }: { name: string; lasts: string }) =>
  request(
    `${at("alerts", name)}/silence`,
    silencesSchema,
    json("POST", lasts ? { for: lasts } : {}),
  );
export const lift = (name: string) =>
  request(`${at("alerts", name)}/silence`, silencesSchema, { method: "DELETE" });
export type NewChannel = { name: string; kind: string; url?: string; key?: string } & {
  server?: string;
  from?: string;
  to?: string[];
};
export const saveChannel = ({ name, ...channel }: NewChannel) =>
  request(at("channels", name), channelsSchema, json("PUT", channel));
export const removeChannel = (name: string) =>
  request(at("channels", name), channelsSchema, { method: "DELETE" });
export const tryChannel = (name: string) =>
  request(`${at("channels", name)}/test`, sentSchema, { method: "POST" });
