import { X } from "lucide-react";
import { filterInWords } from "../../../lib/filterText";
import { useView } from "../../../search/useView";
import { FilterField } from "../../explore/FilterField";

interface FilterFormProps {
  metric: string;
  dimensions: { value: string; hint?: string }[];
  filters: string[];
  onChange: (filters: string[]) => void;
}

/** Suggested values come from this range, regardless of the page's range. */
const LATELY = { range: "30d" };

/** Filters a panel's events, with the same conditions as the Explore page. */
export function FilterForm({ metric, dimensions, filters, onChange }: FilterFormProps) {
  const { tz } = useView();
  return (
    <>
      <FilterField
        metric={metric}
        dimensions={dimensions}
        view={LATELY}
        tz={tz}
        onAdd={(filter) => onChange([...new Set([...filters, filter])])}
      />
      {filters.length ? (
        <ul aria-label="Only where" className="flex flex-wrap gap-2">
          {filters.map((filter) => (
            <li
              key={filter}
              className="inline-flex items-center gap-1 rounded-full bg-raised py-1 pr-1 pl-3 text-xs"
            >
              {filterInWords(filter)}
              <button
                type="button"
                aria-label={`Remove: ${filterInWords(filter)}`}
                className="rounded-full p-1 hover:bg-line"
                onClick={() => onChange(filters.filter((other) => other !== filter))}
              >
                <X size={12} aria-hidden />
              </button>
            </li>
          ))}
        </ul>
      ) : null}
    </>
  );
}
