import { dimensionOf, filterFor, type MetricQuery, useMetrics } from "@tallymesh/react";
import { isGuest } from "../../api/client/session";
import type { Dashboard } from "../../api/dashboards";
import { groupValue } from "../../api/events/fieldNames";
import { shownName } from "../../lib/format";
import { useView } from "../../search/useView";
import { widestOf } from "./questions";

/** Maximum number of values offered; the rest can be found on the Explore page. */
const VALUES_MAX = 100;

/**
 * A dashboard's variables, each with one selected value. A selection is a page filter: it is in the
 * URL and applies on other pages, too.
 */
export function Variables({ of: { variables, panels } }: { of: Dashboard }) {
  const among = (dimension: string) => (isGuest() ? widestOf(panels, dimension) : { metric: "*" });
  return (variables ?? []).map((variable) => (
    <Choice key={variable.dimension} among={among(variable.dimension)} {...variable} />
  ));
}

function Choice({
  label,
  dimension,
  among,
}: {
  label: string;
  dimension: string;
  among: MetricQuery;
}) {
  const { view, set } = useView();
  const found = useMetrics({
    ...among,
    groupBy: [dimension],
    order: "-value",
    limit: VALUES_MAX,
    range: "30d",
  });
  const all = view.filter ?? [];
  const chosen = all.find((filter) => dimensionOf(filter) === dimension) ?? "";
  const values = found.rows.map((row) => groupValue(row.group, dimension));
  const options = values.map((value) => ({
    filter: filterFor(dimension, value),
    name: shownName(value),
  }));
  // Chosen elsewhere: several values, or all but one.
  if (chosen && options.every(({ filter }) => filter !== chosen))
    options.push({ filter: chosen, name: chosen });
  const choose = (filter: string) => {
    const next = [
      ...all.filter((other) => dimensionOf(other) !== dimension),
      ...(filter ? [filter] : []),
    ];
    void set({ filter: next.length ? next : undefined });
  };
  return (
    <label className="inline-flex items-center gap-2 rounded-md border border-line bg-surface py-1 pr-1 pl-2.5 text-xs text-muted">
      {label}
      <select
        className="max-w-44 bg-surface py-0.5 text-sm text-ink"
        value={chosen}
        onChange={(event) => choose(event.target.value)}
      >
        <option value="">All</option>
        {options.map(({ filter, name }) => (
          <option key={filter} value={filter}>
            {name}
          </option>
        ))}
      </select>
    </label>
  );
}
