// Advanced panel options: steps, averages, comparisons, units, limits.
import type { ReactNode } from "react";
import type { Asked, BoardPanel } from "../../../api/dashboards";
import { COMPARISONS } from "../../../search/view";
import { runningOptions, STEPS } from "../../explore/question";

const input = "w-full rounded-md border border-line bg-surface px-2.5 py-1.5 text-sm text-ink";
const TOPS = { line: [5, 10, 20], ranking: [5, 10, 20, 50, 100] };

interface MoreProps {
  panel: BoardPanel;
  asked: Asked;
  isOverTime: boolean;
  isGrouped: boolean;
  set: (change: Partial<BoardPanel>) => void;
  ask: (change: Partial<Asked>) => void;
}

export function MoreForm({ panel, asked, isOverTime, isGrouped, set, ask }: MoreProps) {
  const number = (text: string) =>
    text.trim() && Number.isFinite(Number(text)) ? Number(text) : undefined;
  return (
    <details className="text-xs text-muted">
      <summary className="cursor-pointer">Steps, comparison, unit, limit</summary>
      <div className="mt-3 flex flex-col gap-3">
        {isGrouped && panel.picture !== "ring" ? (
          <Choice
            name="How many, the largest first"
            value={`${asked.top ?? ""}`}
            onChange={(top) => ask({ top: number(top) })}
          >
            <option value="">{isOverTime ? "5, and the others as one" : "10"}</option>
            {TOPS[isOverTime ? "line" : "ranking"].map((top) => (
              <option key={top} value={top}>
                {top}
              </option>
            ))}
          </Choice>
        ) : null}
        {isOverTime ? (
          <Choice
            name="Step"
            value={asked.step ?? ""}
            onChange={(step) => ask({ step: step || undefined })}
          >
            <option value="">by the range</option>
            {STEPS.filter((step) => step !== "auto").map((step) => (
              <option key={step}>{step}</option>
            ))}
          </Choice>
        ) : null}
        {isOverTime && !panel.of ? (
          <Choice
            name="Each step"
            value={`${asked.running ?? ""}`}
            onChange={(value) => ask({ running: number(value) ?? (value || undefined) })}
          >
            {runningOptions(asked.running).map(({ label, value }) => (
              <option key={label} value={value ?? ""}>
                {label}
              </option>
            ))}
          </Choice>
        ) : null}
        <Choice
          name="Compared with"
          value={asked.compare ?? ""}
          onChange={(compare) => ask({ compare: compare || undefined })}
        >
          <option value="">what the page says</option>
          {Object.entries(COMPARISONS).map(([value, name]) => (
            <option key={value} value={value}>
              the {name}
            </option>
          ))}
        </Choice>
        <Labelled name="Unit">
          <input
            className={input}
            placeholder="EUR"
            value={panel.unit ?? ""}
            onChange={(event) => set({ unit: event.target.value || undefined })}
          />
        </Labelled>
        <Labelled name="Limit" hint={panel.of ? "Of a share: 0.01 is 1 %" : "Drawn as a line"}>
          <input
            className={input}
            inputMode="decimal"
            defaultValue={panel.threshold ?? ""}
            onChange={(event) => set({ threshold: number(event.target.value) })}
          />
        </Labelled>
        <Choice
          name="A good change is"
          value={panel.good ?? ""}
          onChange={(good) => set({ good: (good || undefined) as BoardPanel["good"] })}
        >
          <option value="">neither</option>
          <option value="up">up</option>
          <option value="down">down</option>
        </Choice>
      </div>
    </details>
  );
}

interface ChoiceProps {
  name: string;
  value: string;
  onChange: (value: string) => void;
  children: ReactNode;
}

const Choice = ({ name, value, onChange, children }: ChoiceProps) => (
  <Labelled name={name}>
    <select className={input} value={value} onChange={(event) => onChange(event.target.value)}>
      {children}
    </select>
  </Labelled>
);

export function Labelled({
  name,
  hint,
  children,
}: {
  name: string;
  hint?: string;
  children: ReactNode;
}) {
  return (
    // biome-ignore lint/a11y/noLabelWithoutControl: the control is what it is given
    <label className="flex flex-col gap-1 text-xs text-muted">
      {name}
      {children}
      {hint ? <span>{hint}</span> : null}
    </label>
  );
}
