import { existsSync } from "node:fs";
import { defineConfig } from "@playwright/test";

/** Chromium without windows and toolbars, in which the tests take a third less CPU. */
const SHELL = "/usr/bin/chromium-headless-shell";
const CHROMIUM_FLAGS = [
  "--headless",
  "--no-sandbox",
  "--disable-gpu",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];

export default defineConfig({
  testDir: "e2e",
  // Benchmarks need a release build and a quiet machine, so they run only on request.
  testMatch: process.env.BENCH ? "**/*.bench.ts" : "**/*.spec.ts",
  // Screenshots are taken from a demo, and only on request.
  testIgnore: process.env.SCREENSHOTS ? [] : ["**/screenshots.spec.ts"],
  // One node serves the tests of a worker.
  workers: 1,
  // A loaded machine may be late once; a test that passed at a later try is reported as flaky.
  retries: 2,
  timeout: 60_000,
  expect: { timeout: 15_000 },
  reporter: "list",
  use: {
    viewport: { width: 1440, height: 900 },
    timezoneId: "Europe/Berlin",
    colorScheme: "dark",
    launchOptions: {
      executablePath: process.env.CHROMIUM ?? (existsSync(SHELL) ? SHELL : "/usr/bin/chromium"),
      args: CHROMIUM_FLAGS,
    },
  },
});
