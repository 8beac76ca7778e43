import { dimensionOf, filterFor, type MetricQuery, useMetrics } from "@tallymesh/react";
import { isGuest } from "../../api/client/session";
import type { Dashboard } from "../../api/dashboards";
import { shownName } from "../../lib/format";
import { useView } from "../../search/useView";
import { widestOf } from "./questions";

/** Values to choose from; others are found on the page Explore. */
const VALUES_MAX = 100;

/**
 * Choices of one value each. What is chosen is a filter of the page: it is in the address, and
 * holds on every other page, too.
 */
export function Variables({ of: { variables, panels } }: { of: Dashboard }) {
  const among = isGuest() ? widestOf(panels) : { metric: "*" };
  return (variables ?? []).map((variable) => (
    <Choice key={variable.dimension} among={among} {...variable} />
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
  const values = found.rows.map((row) => row.group?.[dimension] ?? null);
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
