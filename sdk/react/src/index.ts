// React bindings for querying metrics. The dashboard that every node serves is built on them.
export * from "@tallymesh/client/read";
export { TallymeshProvider, useIsLive } from "./context.js";
export { ANSWERS, type Live, type LiveOptions, useLive, useMetrics } from "./hooks.js";
