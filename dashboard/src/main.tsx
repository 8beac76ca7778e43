import { Problem, TallymeshProvider } from "@tallymesh/react";
import { QueryClient, QueryClientProvider } from "@tanstack/react-query";
import { RouterProvider } from "@tanstack/react-router";
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { reader } from "./api/client/reader";
import { router } from "./router";
import "./styles.css";

const RETRIES_MAX = 2;

const queries = new QueryClient({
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

const root = document.getElementById("root");
if (root) {
  createRoot(root).render(
    <StrictMode>
      <QueryClientProvider client={queries}>
        <TallymeshProvider reader={reader}>
          <RouterProvider router={router} />
        </TallymeshProvider>
      </QueryClientProvider>
    </StrictMode>,
  );
}
