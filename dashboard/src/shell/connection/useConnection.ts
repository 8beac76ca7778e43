// Computes the state of the connection light, with a reason in words. It is green when all shards
// answer, yellow when the node is slow or degraded or answers are incomplete, and red when the node
// is failing or does not answer.
import { useIsLive } from "@tallymesh/react";
import { useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { useLacksShards } from "../../api/answers/completeness";
import { latencies, noteLatency, p95 } from "../../api/client/latency";
import { health } from "../../api/client/request";
import { count } from "../../lib/format";

const POLL_MS = 2_000;
const SLOW_P95_MS = 1_000;

export type Light = "green" | "yellow" | "red";
export interface Connection {
  light: Light;
  /** The state in a word. */
  word: string;
  reason: string;
  /** Whether updates are being pushed. */
  isPushed: boolean;
  node: string | null;
  /** When the node last answered, epoch milliseconds. */
  lastAnswerMs: number | null;
}

export function useConnection(): Connection {
  const query = useQuery({
    queryKey: ["health"],
    queryFn: async ({ signal }) => {
      const start = performance.now();
      const answer = await health(signal);
      noteLatency(performance.now() - start);
      return answer;
    },
    refetchInterval: POLL_MS,
    refetchIntervalInBackground: false,
    retry: false,
  });
  const [lastAnswerMs, setLast] = useState<number | null>(null);
  useEffect(() => {
    if (query.dataUpdatedAt && !query.isError) setLast(query.dataUpdatedAt);
  }, [query.dataUpdatedAt, query.isError]);
  const isPushed = useIsLive();
  const node = query.data?.node ?? null;
  const lacksShards = useLacksShards();
  const said = (light: Light, word: string, reason: string): Connection => ({
    light,
    word,
    reason,
    isPushed,
    node,
    lastAnswerMs,
  });
  if (query.isError) return said("red", "Unreachable", `${node ?? "The node"} does not answer`);
  if (!query.data) return said("yellow", "Connecting", "Asking the node");
  const { shards, status, reasons, warnings = [], unreached = [] } = query.data;
  if (status !== "ok") {
    const [light, word] =
      status === "failing" ? (["red", "Failing"] as const) : (["yellow", "Degraded"] as const);
    return said(light, word, reasons?.join("; ") || `The node says ${status}`);
  }
  if (lacksShards) {
    return said(
      "yellow",
      "Partial",
      "Some figures on this page lack shards that do not answer; each panel says how many",
    );
  }
  if (unreached.length) {
    return said(
      "yellow",
      "Degraded",
      `${unreached.join(", ")} ${unreached.length > 1 ? "are" : "is"} not reached; all ${count(shards.total, "shard")} answer`,
    );
  }
  const slow = p95(latencies.recent(performance.now()));
  if (slow !== null && slow > SLOW_P95_MS) {
    return said("yellow", "Slow", `95 % of answers come within ${Math.round(slow)} ms`);
  }
  const all =
    shards.total === 1
      ? `The shard of ${node} answers`
      : `All ${shards.total} shards of ${node} answer`;
  return said("green", isPushed ? "Live" : "Connected", [all, ...warnings].join("; "));
}
