// Builds the files that every node serves under `/sdk/`: the client as a plain script, and the read
// API as a module.
import { defineConfig } from "vite";

export default defineConfig(({ mode }) => {
  const isScript = mode === "script";
  return {
    build: {
      // Browsers since 2020.
      target: "es2020",
      outDir: "../../dashboard/dist/sdk",
      emptyOutDir: false,
      minify: true,
      lib: {
        entry: isScript ? "src/script.ts" : "src/read/index.ts",
        formats: [isScript ? "iife" : "es"],
        name: "tallymeshScript",
        fileName: () => (isScript ? "tallymesh.js" : "read.js"),
      },
    },
  };
});
