// The read API: queries, answers with their receipts, and live updates.
export type * from "./answer.js";
export * from "./filter.js";
export { LIVE_ROWS_MAX, LiveFeed } from "./live.js";
export * from "./query.js";
export { mayBeAnsweredLater, Reader, type ReaderOptions } from "./reader.js";
export { fetchJson, Problem, problemOf, Unreachable } from "./request.js";
