// Runs SQL statements, fetches the schema of the tables, and lists and saves named queries.
import { Problem, problemOf } from "@tallymesh/react";
import { z } from "zod";
import { keepDigits } from "../lib/longInteger";
import { request } from "./client/request";
import { authorization } from "./client/session";

/** How many rows the page requests; a download has them all. */
const ROWS_MAX = 5_000;

const uncountedSchema = z.object({ metric: z.string(), to: z.string(), backfill: z.string() });

export const rowsSchema = z.object({
  columns: z.array(z.object({ name: z.string(), type: z.string() })),
  rows: z.array(z.array(z.unknown())),
  is_truncated: z.boolean(),
  took_ms: z.number(),
  receipt: z
    .object({
      uncounted: z.array(uncountedSchema).optional(),
      expired: z.array(z.object({ table: z.string(), before: z.string() })).optional(),
      lost: z.object({ from: z.string(), to: z.string() }).optional(),
    })
    .optional(),
});
export type Rows = z.infer<typeof rowsSchema>;

const described = { name: z.string(), about: z.string().nullish() };
export const sqlSchemaSchema = z.object({
  tables: z.array(
    z.object({
      ...described,
      columns: z.array(z.object({ ...described, type: z.string() })).default([]),
    }),
  ),
  functions: z.array(z.object({ ...described, signature: z.string().nullish() })).default([]),
});
export type SqlSchema = z.infer<typeof sqlSchemaSchema>;

export type Values = Record<string, string | number | boolean | null>;

const json = { "content-type": "application/json" };

export const sqlSchema = (signal?: AbortSignal) =>
  request("/v1/sql/schema", sqlSchemaSchema, signal ? { signal } : {});

export const askSql = (query: string, parameters: Values, signal?: AbortSignal) =>
  request(
    "/v1/sql",
    rowsSchema,
    {
      method: "POST",
      headers: json,
      body: JSON.stringify({ query, parameters, max_rows: ROWS_MAX }),
      ...(signal ? { signal } : {}),
    },
    keepDigits,
  );

/** Fetches all rows as a file. */
export async function sqlFile(query: string, parameters: Values): Promise<Blob> {
  const response = await fetch("/v1/sql?format=csv", {
    method: "POST",
    headers: { ...json, ...authorization() },
    body: JSON.stringify({ query, parameters }),
  });
  if (!response.ok) throw problemOf(response, await response.json().catch(() => null));
  return response.blob();
}

/** Whether SQL is still starting up, so that the same request will succeed soon. */
export const isOnItsWay = (error: unknown): error is Problem =>
  error instanceof Problem && error.body.status === 503;

const placedSchema = z.object({ position: z.object({ line: z.number(), column: z.number() }) });
export type Place = z.infer<typeof placedSchema>["position"];

/** Where in a statement an error is, counted from 1. */
export function placeOf(error: unknown): Place | null {
  const placed = error instanceof Problem ? placedSchema.safeParse(error.body) : null;
  return placed?.success ? placed.data.position : null;
}

export const namedSchema = z.object({
  data: z.array(
    z.object({
      name: z.string(),
      title: z.string(),
      /** Built-in queries have no SQL text. */
      source: z.enum(["built_in", "file", "saved"]),
      version: z.number().nullable(),
    }),
  ),
});
export type Named = z.infer<typeof namedSchema>["data"][number];
const textsSchema = z.object({
  data: z.array(z.object({ version: z.number().nullable(), sql: z.string() })),
});

const pathOf = (name: string) => `/v1/named/${encodeURIComponent(name)}`;

export const namedQueries = (signal?: AbortSignal) =>
  request("/v1/named", namedSchema, signal ? { signal } : {});

export const textOfNamed = async (name: string): Promise<string> =>
  (await request(`${pathOf(name)}/versions`, textsSchema)).data[0]?.sql ?? "";

/** Saves a named query. `from` is the version being replaced, or null for a new query. */
export const saveNamed = (name: string, from: number | null, text: string) =>
  request(pathOf(name), z.object({ name: z.string() }), {
    method: "PUT",
    headers: {
      "content-type": "application/sql",
      ...(from === null ? {} : { "if-match": `"${from}"` }),
    },
    body: text,
  });
