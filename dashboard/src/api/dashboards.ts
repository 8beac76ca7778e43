// Fetches, saves and removes dashboards, and restores their earlier versions.
import { z } from "zod";
import { request } from "./client/request";

export const PICTURES = ["line", "bar", "ranking", "ring", "number", "now"] as const;
export type Picture = (typeof PICTURES)[number];

const listSchema = z.union([z.string(), z.array(z.string())]).optional();
const fieldsSchema = z.looseObject({
  metric: z.string().default(""),
  agg: listSchema,
  formula: z.string().optional(),
  name: z.string().optional(),
  unit: z.string().optional(),
  group_by: listSchema,
  filter: listSchema,
  top: z.coerce.number().optional(),
  step: z.string().optional(),
  running: z.union([z.string(), z.number()]).optional(),
  range: z.string().optional(),
  compare: z.string().optional(),
});
/** Fields that panels ignore. Older nodes saved them, and newer ones refuse them. */
const IGNORED = ["order", "limit", "as_of", "exact"];
/**
 * A query as in the body of `POST /v1/query`, without the `ignored` fields. Unknown fields are
 * preserved. Nulls are dropped: programs write them for unset fields, and the node stores them.
 */
const askedSchema = (ignored: string[]): z.ZodType<Asked> =>
  z.preprocess((asked) => {
    const fields = Object.entries(asked ?? {});
    return Object.fromEntries(
      fields.filter(([name, value]) => value !== null && !ignored.includes(name)),
    );
  }, fieldsSchema);
export interface Asked {
  /** Empty if there is a formula. */
  metric: string;
  agg?: string | string[] | undefined;
  formula?: string | undefined;
  /** What the value of the formula is called. */
  name?: string | undefined;
  /** `%` multiplies the value by 100. */
  unit?: string | undefined;
  group_by?: string | string[] | undefined;
  filter?: string | string[] | undefined;
  top?: number | undefined;
  step?: string | undefined;
  running?: string | number | undefined;
  range?: string | undefined;
  compare?: string | undefined;
}

const panelSchema: z.ZodType<BoardPanel> = z.looseObject({
  id: z.string(),
  title: z.string().default(""),
  kind: z.string(),
  x: z.number(),
  y: z.number(),
  w: z.number(),
  h: z.number(),
  query: askedSchema(IGNORED).optional(),
  of: askedSchema([...IGNORED, "group_by"]).optional(),
  /** An unknown chart type from a newer node is drawn as a line. */
  picture: z.enum(PICTURES).optional().catch(undefined),
  promql: z.string().optional(),
  sql: z.string().optional(),
  text: z.string().optional(),
  unit: z.string().optional(),
  threshold: z.number().optional(),
  good: z.enum(["up", "down"]).optional(),
});
export interface BoardPanel {
  id: string;
  title: string;
  kind: string;
  x: number;
  y: number;
  w: number;
  h: number;
  query?: Asked | undefined;
  /** The denominator, if the numbers are shown as a share. */
  of?: Asked | undefined;
  picture?: Picture | undefined;
  promql?: string | undefined;
  sql?: string | undefined;
  text?: string | undefined;
  unit?: string | undefined;
  threshold?: number | undefined;
  good?: "up" | "down" | undefined;
}

export const dashboardSchema: z.ZodType<Dashboard> = z.looseObject({
  title: z.string(),
  description: z.string().optional(),
  panels: z.array(panelSchema),
  variables: z
    .array(z.object({ label: z.string(), dimension: z.string(), default: z.string().optional() }))
    .optional(),
  range: z.string().optional(),
  applied: z.boolean().optional(),
});
export interface Dashboard {
  title: string;
  description?: string | undefined;
  panels: BoardPanel[];
  variables?: { label: string; dimension: string; default?: string | undefined }[] | undefined;
  range?: string | undefined;
  applied?: boolean | undefined;
}

const version = {
  name: z.string(),
  version: z.number(),
  changed: z.string(),
  by: z.string().nullable(),
};
export const heldSchema = z.object({ ...version, dashboard: dashboardSchema });
export type Held = z.infer<typeof heldSchema>;
export const listedSchema = z.object({
  data: z.array(z.object({ ...version, title: z.string(), panels: z.number() })),
});
export type Listed = z.infer<typeof listedSchema>;

const pathOf = (name: string) => `/v1/dashboards/${encodeURIComponent(name)}`;
const withSignal = (signal?: AbortSignal) => (signal ? { signal } : {});

export const dashboards = (signal?: AbortSignal) =>
  request("/v1/dashboards", listedSchema, withSignal(signal));
export const dashboard = (name: string, signal?: AbortSignal) =>
  request(pathOf(name), heldSchema, withSignal(signal));
export const dashboardAt = (name: string, version: number) =>
  request(`${pathOf(name)}?version=${version}`, heldSchema);
export const versionsOf = (name: string, signal?: AbortSignal) =>
  request(`${pathOf(name)}/versions`, listedSchema, withSignal(signal));
export const removeDashboard = (name: string) =>
  request(pathOf(name), heldSchema, { method: "DELETE" });

const json = (body: unknown, headers: Record<string, string> = {}) => ({
  headers: { "content-type": "application/json", ...headers },
  body: JSON.stringify(body),
});
/** Saves a dashboard. `from` is the version being replaced, or 0 for a new dashboard. */
export const saveDashboard = (name: string, from: number, dashboard: Dashboard) =>
  request(pathOf(name), heldSchema, {
    method: "PUT",
    ...json({ ...dashboard, applied: undefined }, from ? { "if-match": `"${from}"` } : {}),
  });
export const restoreDashboard = (name: string, version: number) =>
  request(`${pathOf(name)}/restore`, heldSchema, { method: "POST", ...json({ version }) });
