import { fetchJson, problemOf } from "@tallymesh/react";
import type { z } from "zod";
import { healthSchema } from "./health";
import { authorization, wantKey } from "./session";

export async function request<T>(
  path: string,
  schema: z.ZodType<T>,
  init: RequestInit = {},
  reviver?: Parameters<typeof JSON.parse>[1],
): Promise<T> {
  const given = init.headers as Record<string, string> | undefined;
  const { response, body } = await fetchJson(
    path,
    {
      ...init,
      headers: { ...authorization(), ...given },
    },
    reviver,
  );
  // An unhealthy node reports its health with status 503.
  if (!response.ok && !healthSchema.safeParse(body).success) {
    const problem = problemOf(response, body);
    // A caller that passes its own key to test it shows the error itself.
    if (response.status === 401 && !given?.authorization) wantKey(problem.message);
    throw problem;
  }
  return schema.parse(body);
}

/** A node whose health check takes longer than this counts as down, in milliseconds. */
const HEALTH_TIMEOUT_MS = 3_000;

export const health = (signal: AbortSignal) =>
  request("/health", healthSchema, {
    signal: AbortSignal.any([signal, AbortSignal.timeout(HEALTH_TIMEOUT_MS)]),
  });
