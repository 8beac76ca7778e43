import type { Row } from "@tallymesh/react";
import { shownName } from "../../lib/format";

/** Other names of event fields, as in the node's `FieldRef::parse`. */
const ALIASES = new Map([
  ["event_name", "event"],
  ["device", "device_type"],
  ["country", "country_code"],
]);

/** Names that queries take for event fields. */
const FIELDS = new Set([
  ...ALIASES.keys(),
  "event",
  "source",
  "device_type",
  "country_code",
  "value",
  "user_id",
  "session_id",
  "anonymous_id",
  "schema_version",
]);

/**
 * Returns a property's name in queries, with the `properties.` prefix where it needs one. Without
 * it, `event_id` groups by the property, but filters by the ids of events as well.
 */
export const propertyInQuery = (name: string): string =>
  FIELDS.has(name) || name === "event_id" || name.startsWith("properties.")
    ? `properties.${name}`
    : name;

/** Returns the same name for all spellings of a dimension. */
export const fullName = (name: string): string =>
  ALIASES.get(name) ??
  (FIELDS.has(name) || /^(properties|user)\./.test(name) ? name : `properties.${name}`);

/**
 * Returns a group's value of a dimension. Answers spell dimensions as their metric does: a query
 * for `origin` may be answered with `properties.origin`.
 */
export function groupValue(group: Row["group"], dimension: string): string | null {
  const wanted = fullName(dimension);
  return Object.entries(group ?? {}).find(([name]) => fullName(name) === wanted)?.[1] ?? null;
}

/** Names a group by its values of these dimensions, in their order. */
export const groupName = (group: Row["group"], dimensions: readonly string[]): string =>
  dimensions.length
    ? dimensions.map((dimension) => shownName(groupValue(group, dimension))).join(" · ")
    : shownName(null);
