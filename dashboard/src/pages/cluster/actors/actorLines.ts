import type { Actor } from "../../../api/cluster/actors";

/** A table row: one actor, or all of a node's shards that never had a problem. */
export interface Line {
  key: string;
  node: string;
  name: string;
  state: Actor["state"];
  restarts: number;
  failure: string | null;
  waiting: string | null;
}

const waitingText = (waiting: Actor["waiting"]) =>
  waiting?.count ? `${waiting.count} ${waiting.unit}` : null;

/**
 * Returns the table rows, failed actors first. Shards that have always run share one row per node.
 */
export function linesOf(actors: Actor[]): Line[] {
  const lines: Line[] = [];
  const quiet = new Map<string, { count: number; bytes: number }>();
  for (const actor of actors) {
    if (actor.parent === "shards" && actor.state === "running" && actor.restarts === 0) {
      const { count, bytes } = quiet.get(actor.node) ?? { count: 0, bytes: 0 };
      quiet.set(actor.node, { count: count + 1, bytes: bytes + (actor.waiting?.count ?? 0) });
      continue;
    }
    const { node, name, state, restarts, failure } = actor;
    lines.push({
      key: `${node}/${name}`,
      node,
      name,
      state,
      restarts,
      failure,
      waiting: waitingText(actor.waiting),
    });
  }
  for (const [node, { count, bytes }] of quiet) {
    const name = count === 1 ? "1 shard" : `${count} shards`;
    const waiting = waitingText({ count: bytes, unit: "bytes" });
    lines.push({
      key: `${node}/quiet`,
      node,
      name,
      state: "running",
      restarts: 0,
      failure: null,
      waiting,
    });
  }
  const rank = (line: Line) =>
    line.state === "failed" ? 0 : line.state === "restarting" ? 1 : line.restarts ? 2 : 3;
  return lines.sort((a, b) => rank(a) - rank(b) || a.node.localeCompare(b.node));
}
