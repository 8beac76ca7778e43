import { Problem } from "@tallymesh/react";
import { QueryClient } from "@tanstack/react-query";

const RETRIES_MAX = 2;

/** Caches what the pages have read, and decides what is asked again. */
export const queries = new QueryClient({
  defaultOptions: {
    queries: {
      refetchOnWindowFocus: true,
      // The node may be on this machine, and so reachable even when the browser is offline.
      networkMode: "always",
      // A refusal will not change by asking again; a missing node may come back.
      retry: (failures, error) =>
        !(error instanceof Problem && (error.body.status < 500 || error.isLasting)) &&
        failures < RETRIES_MAX,
    },
  },
});
