import { useQuery } from "@tanstack/react-query";
import { Plus, X } from "lucide-react";
import { DIMENSIONS, propertiesQuery } from "../../api/journeys/fields";
import { eventIn, filtersIn, isPlain, stepOf } from "../../api/journeys/steps";
import { Picker } from "../../components/Picker";
import { filterInWords } from "../../lib/filterText";
import { useView } from "../../search/useView";
import { heldOf } from "../../search/view";
import { FilterField } from "../explore/FilterField";
import { STEPS_MAX } from "./question";

interface StepPickerProps {
  steps: string[];
  /** The names of existing events. */
  names: string[];
  onChange: (steps: string[]) => void;
}

/** The steps of a funnel, each picked from the events that there are. */
export function StepPicker({ steps, names, onChange }: StepPickerProps) {
  const options = names.map((name) => ({ value: name }));
  const replace = (i: number, step: string) =>
    onChange(steps.map((old, place) => (place === i ? step : old)));
  return (
    <>
      {steps.map((step, i) => (
        // biome-ignore lint/suspicious/noArrayIndexKey: a step is its place; two may be the same event
        <span key={i} className="inline-flex flex-wrap items-center gap-y-1">
          <Picker
            label={`${i + 1}`}
            shown={isPlain(step) ? eventIn(step) : step}
            options={options}
            selected={[eventIn(step)]}
            onToggle={(name) => replace(i, name === eventIn(step) ? step : stepOf(name))}
          />
          {isPlain(step) ? (
            <Filters step={step} at={i + 1} onChange={(next) => replace(i, next)} />
          ) : null}
          {steps.length > 2 ? (
            <button
              type="button"
              aria-label={`Remove step ${i + 1}`}
              className="rounded p-1 text-muted hover:bg-raised hover:text-ink"
              onClick={() => onChange(steps.filter((_, place) => place !== i))}
            >
              <X size={13} aria-hidden />
            </button>
          ) : null}
        </span>
      ))}
      {steps.length < STEPS_MAX && names.length ? (
        <span className="inline-flex items-center gap-1">
          <Plus size={14} aria-hidden className="text-muted" />
          <Picker
            label="Then"
            shown="add a step"
            options={options}
            selected={[]}
            onToggle={(name) => onChange([...steps, stepOf(name)])}
          />
        </span>
      ) : null}
    </>
  );
}

/** What the event of a step has to match, and a button to add to that. */
function Filters({
  step,
  at,
  onChange,
}: {
  step: string;
  at: number;
  onChange: (step: string) => void;
}) {
  const { view, tz } = useView();
  const [event, filters] = [eventIn(step), filtersIn(step)];
  const properties = useQuery(propertiesQuery(event, view, tz)).data ?? [];
  return (
    <>
      {filters.map((filter) => (
        <span
          key={filter}
          className="ml-1 inline-flex max-w-64 items-center gap-1 rounded-full bg-raised py-1 pr-1 pl-3 text-xs"
        >
          <span className="truncate">{filterInWords(filter)}</span>
          <button
            type="button"
            aria-label={`Remove from step ${at}: ${filterInWords(filter)}`}
            className="rounded-full p-1 hover:bg-line"
            onClick={() =>
              onChange(
                stepOf(
                  event,
                  filters.filter((other) => other !== filter),
                ),
              )
            }
          >
            <X size={12} aria-hidden />
          </button>
        </span>
      ))}
      <FilterField
        label={`Filter step ${at}`}
        metric={event}
        dimensions={[...new Set([...properties, ...DIMENSIONS])].map((value) => ({ value }))}
        view={heldOf(view)}
        tz={tz}
        onAdd={(filter) => onChange(stepOf(event, [...new Set([...filters, filter])]))}
      />
    </>
  );
}
