/** Names that queries take for event fields. */
const FIELDS = new Set([
  "event",
  "event_name",
  "source",
  "device",
  "device_type",
  "country",
  "country_code",
  "value",
  "user_id",
  "session_id",
  "anonymous_id",
  "schema_version",
]);

/** Returns a property's name in queries, with the `properties.` prefix where it needs one. */
export const propertyInQuery = (name: string): string =>
  FIELDS.has(name) || name.startsWith("properties.") ? `properties.${name}` : name;
