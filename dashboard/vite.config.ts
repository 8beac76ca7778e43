import { fileURLToPath } from "node:url";
import tailwindcss from "@tailwindcss/vite";
import react from "@vitejs/plugin-react";
import { defineConfig } from "vitest/config";

const node = process.env.TALLYMESH_URL ?? "http://127.0.0.1:7070";
const sdk = (path: string) => fileURLToPath(new URL(`../sdk/${path}`, import.meta.url));
const served = [
  "/v1",
  "/api",
  "/health",
  "/ready",
  "/metrics",
  "/openapi.json",
  "/docs",
  "/prometheus",
];

export default defineConfig({
  plugins: [react(), tailwindcss()],
  // Use the SDK sources directly, so that changes to them are available at once.
  resolve: {
    alias: {
      "@tallymesh/client/read": sdk("typescript/src/read/index.ts"),
      "@tallymesh/react": sdk("react/src/index.ts"),
    },
  },
  build: {
    target: "es2022",
    // Nothing inlined: the page is served under `script-src 'self'; img-src 'self'`.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    chunkSizeWarningLimit: 650,
  },
  server: {
    fs: { allow: [".."] },
    proxy: Object.fromEntries(served.map((path) => [path, { target: node, ws: true }])),
  },
  // The timeout is generous and only catches tests that hang: the machine may be busy.
  test: { include: ["src/**/*.test.ts", "../sdk/*/test/**/*.test.ts"], testTimeout: 60_000 },
});
