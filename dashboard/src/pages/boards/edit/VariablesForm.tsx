import { useMetrics } from "@tallymesh/react";
import { useQuery } from "@tanstack/react-query";
import type { Dashboard } from "../../../api/dashboards";
import { groupValue } from "../../../api/events/fieldNames";
import { saidQuery } from "../../../api/events/properties";
import { Picker } from "../../../components/Picker";
import { useView } from "../../../search/useView";
import { dimensionsOf } from "../../explore/question";
import { spoken } from "../proposal/eventRoles";

type Variables = NonNullable<Dashboard["variables"]>;

/** Edits the variables shown above the panels. */
export function VariablesForm({
  of,
  onChange,
}: {
  of: Variables;
  onChange: (variables: Variables) => void;
}) {
  const { view, tz } = useView();
  const said = useQuery(saidQuery("*", view, tz));
  const chosen = of.map(({ dimension }) => dimension);
  return (
    <>
      <Picker
        label="Variables"
        shown={chosen.length ? chosen.join(", ") : "none"}
        options={dimensionsOf(undefined, said.data?.names)}
        selected={chosen}
        isMany
        onToggle={(dimension) =>
          onChange(
            chosen.includes(dimension)
              ? of.filter((variable) => variable.dimension !== dimension)
              : [...of, { label: spoken(dimension.replace(/^properties\./, "")), dimension }],
          )
        }
      />
      {of.map((variable) => (
        <BeginsWith
          key={variable.dimension}
          variable={variable}
          onChange={(value) =>
            onChange(
              of.map((one) =>
                one === variable ? { ...variable, default: value || undefined } : one,
              ),
            )
          }
        />
      ))}
    </>
  );
}

/** Maximum number of values offered. */
const VALUES_MAX = 100;

/** Edits a variable's default value. */
function BeginsWith({
  variable,
  onChange,
}: {
  variable: Variables[number];
  onChange: (value: string) => void;
}) {
  const { label, dimension, default: value = "" } = variable;
  const found = useMetrics({
    metric: "*",
    groupBy: [dimension],
    order: "-value",
    limit: VALUES_MAX,
    range: "30d",
  });
  const values = found.rows.flatMap((row) => groupValue(row.group, dimension) || []);
  return (
    <label className="inline-flex items-center gap-2 rounded-md border border-line bg-surface py-1 pr-1 pl-2.5 text-xs text-muted">
      {label} begins with
      <select
        className="max-w-44 bg-surface py-0.5 text-sm text-ink"
        value={value}
        onChange={(event) => onChange(event.target.value)}
      >
        <option value="">all</option>
        {[...new Set([...values, ...(value ? [value] : [])])].map((one) => (
          <option key={one}>{one}</option>
        ))}
      </select>
    </label>
  );
}
