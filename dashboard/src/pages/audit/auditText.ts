// Describes an audit's findings in words: a headline and, for each layer, its verdict and what was
// compared.
import type { Audit, AuditedLayer } from "../../api/cluster/audit";
import { count, number } from "../../lib/format";

export const LAYERS: Record<
  AuditedLayer["layer"],
  { name: string; how: string; read: [string, string] }
> = {
  log: {
    name: "Write-ahead log",
    how: "What came since the last snapshot is read back from disk and counted again, event by event, without what is in memory.",
    read: ["entry", "entries"],
  },
  memory: {
    name: "Memory",
    how: "What answers are made of. For each metric and hour it has to have the events that files and log have together, for each day also their values, users and sessions; minutes have to add up to hours, and hours to days.",
    read: ["hourly count", "hourly counts"],
  },
  snapshot: {
    name: "Files",
    how: "What a node begins with when it is started again. Every file is read, its checksum compared, and its events are counted.",
    read: ["file", "files"],
  },
  replicas: {
    name: "Copies on other nodes",
    how: "Each copy keeps a hash over all that it ever counted. They are compared at the same place of the log.",
    read: ["copy", "copies"],
  },
  warm: {
    name: "Files of history",
    how: "Windows that left memory lie in files beside the shards. Each is read, and has to have the events that the log says.",
    read: ["file", "files"],
  },
  cold: {
    name: "History in the store",
    how: "The same in the bucket or directory that all nodes share. All files have to be there; those of this time are read back, and have to be the ones that were put there.",
    read: ["file", "files"],
  },
  tables: {
    name: "Open tables",
    how: "What other programs read, where some did within the last hour. Files are read back, and have to have the events that the shards have.",
    read: ["file", "files"],
  },
  clickhouse: {
    name: "ClickHouse",
    how: "Rows of hours and days that are over, against what was counted here: events, sums of values and distinct users.",
    read: ["row", "rows"],
  },
};

export type Verdict = "agrees" | "differs" | "unknown" | "empty";

/**
 * Returns a layer's verdict. A layer that is empty or not fully compared does not count as
 * agreeing.
 */
export function verdictOf(layer: AuditedLayer, audit: Pick<Audit, "differences">): Verdict {
  if (audit.differences.some((difference) => difference.layer === layer.layer)) return "differs";
  if (layer.unknown > 0) return "unknown";
  return layer.items > 0 ? "agrees" : "empty";
}

/** Returns the figures that must be equal, and what they count; empty if there are none. */
export function sumsOf(layer: AuditedLayer): { sums: string; of: string } {
  if (layer.events === null) return { sums: "", of: "" };
  if (layer.expected === null) return { sums: count(layer.events, "event"), of: "" };
  const sign = layer.events === layer.expected ? "=" : "≠";
  const of = {
    log: "in the log, and in memory since that snapshot",
    memory: "in memory, and in files with log",
    snapshot: "",
    replicas: "",
    warm: "in these files, and as the log says",
    cold: "in these files, and as the log says",
    tables: "in tables, and counted here",
    clickhouse: "in ClickHouse, and counted here",
  };
  return {
    sums: `${number(layer.events)} ${sign} ${count(layer.expected, "event")}`,
    of: of[layer.layer],
  };
}

/** Describes how much data was checked. */
export function readOf(layer: AuditedLayer): string {
  const [one, many] = LAYERS[layer.layer].read;
  const size = layer.bytes >= 1e6 ? `, ${number(Math.round(layer.bytes / 1e6))} MB` : "";
  const items = `${count(layer.items, one, many)}${size}`;
  const ofShards = ["replicas", "cold", "clickhouse"].includes(layer.layer);
  return `${items} of ${ofShards ? count(layer.compared, "shard") : count(layer.compared, "copy of a shard", "copies of shards")}`;
}

export function headline(audit: Pick<Audit, "result" | "differs_in">): string {
  switch (audit.result) {
    case "agrees":
      return "All layers agree";
    case "differs":
      return `Numbers differ, first in: ${audit.differs_in ? LAYERS[audit.differs_in].name : "an unknown layer"}`;
    case "unknown":
      return "Nothing differs, but not everything could be compared";
    default:
      return "No audit yet";
  }
}
