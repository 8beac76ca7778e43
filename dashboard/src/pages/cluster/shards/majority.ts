import type { Shard } from "../../../api/cluster/cluster";

/** Whether too few replicas work for a shard to accept events. False if they are not known yet. */
export function lacksMajority(
  replicas: Shard["replicas"],
  nodes: readonly { name: string; alive: boolean }[],
): boolean {
  const silent = nodes.filter(({ alive }) => !alive).map(({ name }) => name);
  const voters = replicas.filter(({ role }) => role !== "learner");
  const working = voters.filter(({ node, stopped }) => stopped === null && !silent.includes(node));
  return voters.length > 0 && 2 * working.length <= voters.length;
}
