import { Reader } from "@tallymesh/react";
import { noteLatency } from "./latency";
import { key, wantKey } from "./session";

/** Queries the node that served this page, using the key that the tab logged in with. */
export const reader = new Reader({
  onAnswer: noteLatency,
  sessionKey: key,
  isTogether: true,
  onProblem: (problem) => {
    if (problem.body.status === 401) wantKey(problem.message);
  },
});
