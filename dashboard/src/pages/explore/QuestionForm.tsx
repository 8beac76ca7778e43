// The query form: metric or formula, aggregates, grouping and chart type. Each choice is stored in
// the URL.
import { Sigma, X } from "lucide-react";
import type { Said } from "../../api/events/properties";
import type { Metric } from "../../api/metrics/metrics";
import { eventsFirst } from "../../components/matching";
import { Picker } from "../../components/Picker";
import { filterInWords } from "../../lib/filterText";
import { FilterField } from "./FilterField";
import { FormulaField } from "./FormulaField";
import {
  AGGREGATES,
  aggregatesBy,
  isOverTime,
  metricOf,
  nameInFormula,
  PICTURES,
  pictureOf,
  type Question,
  runningOptions,
  STEPS,
  TOPS,
  topOf,
} from "./question";

type Change = Partial<{ [K in keyof Question]: Question[K] | undefined }>;

export function QuestionForm({
  question,
  metrics,
  dimensions,
  said,
  tz,
  onChange: set,
}: {
  question: Question;
  metrics: Metric[];
  dimensions: { value: string; hint?: string }[];
  said: Said;
  tz: string;
  onChange: (change: Change) => void;
}) {
  const name = metricOf(question);
  const running = runningOptions(question.running);
  const groups = question.group ?? [];
  const shown = question.agg ?? ["count"];
  const isFormula = question.formula !== undefined;
  const toggled = (all: string[], value: string) =>
    all.includes(value) ? all.filter((one) => one !== value) : [...all, value];
  const pressed = (isOn: boolean) =>
    `inline-flex items-center gap-1.5 rounded-md border border-line px-2.5 py-1.5 ${isOn ? "bg-raised font-medium" : "text-muted hover:text-ink"}`;
  return (
    <div className="flex flex-col gap-2">
      <div className="flex flex-wrap items-center gap-2">
        {isFormula ? (
          <FormulaField
            key={question.formula}
            question={question}
            metrics={metrics.map((m) => m.name)}
            onChange={set}
          />
        ) : (
          <>
            <Picker
              label="Metric"
              shown={name === "*" ? "every event" : name}
              options={[
                { value: "*", hint: "Every event" },
                ...eventsFirst(metrics).map((m) => ({ value: m.name, hint: m.description })),
              ]}
              selected={[name]}
              onToggle={(value) =>
                set({ metric: value === "*" ? undefined : value, group: undefined })
              }
            />
            <Picker
              label="Show"
              shown={shown.join(", ")}
              options={[...AGGREGATES.map((value) => ({ value })), ...aggregatesBy(said)]}
              selected={shown}
              onToggle={(value) => {
                const next = toggled(shown, value);
                set({ agg: next.length ? next : undefined });
              }}
              isMany
            />
          </>
        )}
        <button
          type="button"
          aria-pressed={isFormula}
          onClick={() =>
            set(
              isFormula
                ? { formula: undefined, name: undefined, unit: undefined }
                : {
                    formula: name === "*" ? "" : `${nameInFormula(name)} / *`,
                    agg: undefined,
                    events: undefined,
                  },
            )
          }
          className={pressed(isFormula)}
        >
          <Sigma size={14} aria-hidden /> Formula
        </button>
      </div>
      <div className="flex flex-wrap items-center gap-2">
        <Picker
          label="By"
          typedHint="a property that the latest events do not have"
          shown={groups.length ? groups.join(", ") : "nothing"}
          options={dimensions}
          selected={groups}
          onToggle={(value) => {
            const next = toggled(groups, value);
            set({ group: next.length ? next : undefined });
          }}
          isMany
        />
        <FilterField
          metric={isFormula ? "*" : name}
          dimensions={dimensions}
          view={question}
          tz={tz}
          onAdd={(filter) => set({ filter: [...new Set([...(question.filter ?? []), filter])] })}
        />
        {question.only?.length ? (
          <ul aria-label="Only where" className="flex flex-wrap gap-2">
            {question.only.map((filter) => (
              <li
                key={filter}
                className="inline-flex items-center gap-1 rounded-full bg-raised py-1 pr-1 pl-3 text-xs"
              >
                {filterInWords(filter)}
                <button
                  type="button"
                  aria-label={`Remove: ${filterInWords(filter)}`}
                  className="rounded-full p-1 hover:bg-line"
                  onClick={() => {
                    const only = question.only?.filter((other) => other !== filter);
                    set({ only: only?.length ? only : undefined });
                  }}
                >
                  <X size={12} aria-hidden />
                </button>
              </li>
            ))}
          </ul>
        ) : null}
        <Choice
          label="Picture"
          options={PICTURES}
          value={pictureOf(question)}
          onChange={(picture) => set({ picture })}
        />
        {isOverTime(question) ? (
          <>
            <Choice
              label="Step"
              options={STEPS}
              value={question.step ?? "auto"}
              onChange={(step) => set({ step })}
            />
            <select
              aria-label="Each step"
              value={running.findIndex(({ value }) => value === question.running)}
              onChange={(e) => set({ running: running[Number(e.target.value)]?.value })}
              className="rounded-md border border-line bg-surface px-2.5 py-1.5"
            >
              {running.map(({ label }, i) => (
                <option key={label} value={i}>
                  {label}
                </option>
              ))}
            </select>
          </>
        ) : null}
        {(isOverTime(question) || pictureOf(question) === "breakdown") && groups.length > 0 ? (
          <Choice
            label="Top"
            options={TOPS}
            value={topOf(question)}
            onChange={(n) => set({ top: n })}
          />
        ) : null}
        {isFormula ? null : (
          <button
            type="button"
            aria-pressed={Boolean(question.events)}
            onClick={() =>
              set({
                events: question.events ? undefined : true,
                search: undefined,
                user: undefined,
              })
            }
            className={pressed(Boolean(question.events))}
          >
            Events
          </button>
        )}
      </div>
    </div>
  );
}

function Choice<T extends string | number>({
  label,
  options,
  value,
  onChange,
}: {
  label: string;
  options: readonly T[];
  value: T;
  onChange: (value: T) => void;
}) {
  return (
    <fieldset className="flex rounded-md border border-line bg-surface p-0.5">
      <legend className="sr-only">{label}</legend>
      {options.map((option) => (
        <button
          key={option}
          type="button"
          aria-pressed={option === value}
          onClick={() => onChange(option)}
          className={`rounded px-2.5 py-1 ${option === value ? "bg-raised font-medium" : "text-muted hover:text-ink"}`}
        >
          {option}
        </button>
      ))}
    </fieldset>
  );
}
