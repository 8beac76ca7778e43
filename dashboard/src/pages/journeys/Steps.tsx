import type { FunnelGroup } from "../../api/journeys/funnel";
import { count, number, percent } from "../../lib/format";
import { type State, spokenTime } from "./question";
import { isAnyOrder, rowNames } from "./wording";

interface StepsProps {
  group: FunnelGroup;
  /** The query that the result belongs to. */
  asked: string;
  isEstimate: boolean;
  /** The result for an earlier period, and the name of that period. */
  before?: FunnelGroup | undefined;
  comparedWith: string | null;
  picked?: { at: number; state: State } | undefined;
  onPick?: (at: number, state: State) => void;
}

const MISSING: [Exclude<State, "reached">, string][] = [
  ["dropped", "dropped out"],
  ["open", "still have time"],
  ["excluded", "did something in between"],
];

/** Shows steps as stacked bars sized by their number of people, with the drop-outs between them. */
export function Steps({
  group,
  asked,
  isEstimate,
  before,
  comparedWith,
  picked,
  onPick,
}: StepsProps) {
  const [names, isAny] = [rowNames(asked), isAnyOrder(asked)];
  const about = isEstimate ? "≈ " : "";
  const entered = Math.max(1, group.steps[0]?.people ?? 0);
  const button = (at: number, state: State, text: string) => {
    const isPicked = picked?.at === at && picked.state === state;
    return (
      <button
        key={state}
        type="button"
        aria-pressed={isPicked}
        onClick={() => onPick?.(at, state)}
        className={`tabular rounded-md border px-2 py-0.5 text-xs hover:bg-raised ${isPicked ? "border-accent bg-raised text-ink" : "border-line text-muted"}`}
      >
        {text}
      </button>
    );
  };
  return (
    <ol aria-label="Steps" className="flex flex-col gap-1">
      {group.steps.map((step, i) => {
        const earlier = before?.steps[i]?.from_previous;
        const median = spokenTime(step.median_s);
        const missing = MISSING.filter(([state]) => step[state] > 0);
        return (
          // biome-ignore lint/suspicious/noArrayIndexKey: a step is its place; two may be the same event
          <li key={i}>
            {missing.length ? (
              <div className="flex flex-wrap gap-2 py-1.5 pl-8">
                {missing.map(([state, words]) =>
                  button(i + 1, state, `${about}${number(step[state])} ${words}`),
                )}
              </div>
            ) : null}
            <div className="relative flex min-h-11 items-center overflow-hidden rounded-md bg-raised px-3 py-1">
              <span
                aria-hidden
                className="absolute inset-y-0 left-0 rounded-md bg-accent/25"
                style={{ width: `${(100 * step.people) / entered}%` }}
              />
              {isAny ? null : (
                <span className="tabular relative w-5 shrink-0 text-ink">{i + 1}</span>
              )}
              <span className="relative min-w-28 flex-1 truncate font-medium" title={names[i]}>
                {names[i]}
              </span>
              <span className="relative flex max-w-2/3 items-center gap-3 pl-4">
                {step.from_previous === null ? null : (
                  <span className="tabular text-right text-xs text-ink">
                    {percent(step.from_previous)} of the {isAny ? "row above" : "step before"}
                    {earlier === null || earlier === undefined
                      ? ""
                      : ` (${comparedWith}: ${percent(earlier)})`}
                    {median ? <span className="block">half of them within {median}</span> : null}
                  </span>
                )}
                <button
                  type="button"
                  title="Show the last of them"
                  onClick={() => onPick?.(i + 1, "reached")}
                  className="tabular shrink-0 font-semibold hover:underline"
                >
                  {about}
                  {count(step.people, "person", "people")}
                </button>
              </span>
            </div>
          </li>
        );
      })}
    </ol>
  );
}
