import { TallymeshProvider } from "@tallymesh/react";
import { QueryClientProvider } from "@tanstack/react-query";
import { RouterProvider } from "@tanstack/react-router";
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { queries } from "./api/client/queries";
import { reader } from "./api/client/reader";
import { router } from "./router";
import "./styles.css";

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
