import { useQueries, useQuery } from "@tanstack/react-query";
import { useNavigate, useSearch } from "@tanstack/react-router";
import { useCallback } from "react";
import { DIMENSIONS, propertiesQuery } from "../../api/journeys/fields";
import { type FunnelGroup, SAMPLE, useEstimate, useFunnel } from "../../api/journeys/funnel";
import { eventIn, stepOf } from "../../api/journeys/steps";
import { allMetrics } from "../../api/metrics/metrics";
import { Picker } from "../../components/Picker";
import { number, percent, shareText, shownName } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { Failed, NoEventsYet, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { comparedWith } from "../../search/view";
import { AlertMe } from "../alerts/AlertMe";
import { Compared } from "./Compared";
import { People } from "./People";
import { Paths } from "./paths/Paths";
import {
  covered,
  EXCLUDED_MAX,
  earlierQuery,
  excludedIn,
  funnelQuery,
  isExpired,
  type Journey,
  proposedSteps,
  WINDOW_DEFAULT,
  WINDOWS,
} from "./question";
import { Retention } from "./Retention";
import { StepPicker } from "./StepPicker";
import { Steps } from "./Steps";
import { Visits } from "./Visits";
import { rowNames, stepInWords } from "./wording";

const field = "rounded-md border border-line bg-surface px-2.5 py-1.5";

const VIEWS = [
  [undefined, "Funnel"],
  ["visits", "Visits"],
  ["retention", "Who comes back"],
  ["paths", "What they do next"],
] as const;

/** What people did one after the other. */
export function Journeys() {
  const journey = useSearch({ strict: false }) as Journey;
  const navigate = useNavigate();
  const { tz } = useView();
  const set = useCallback(
    (change: Partial<{ [K in keyof Journey]: Journey[K] | undefined }>) =>
      navigate({ to: ".", search: (old: object) => ({ ...old, ...change }) as never }),
    [navigate],
  );
  const metrics = useQuery({
    queryKey: ["catalogue"],
    queryFn: ({ signal }) => allMetrics(signal),
    refetchInterval: 30_000,
  });
  const names = (metrics.data?.metrics ?? [])
    .map((metric) => metric.name)
    .filter((name) => name !== "*");
  // `by` defines the steps for paths but the groups elsewhere, so it does not carry over.
  const open = (show: Journey["show"]) =>
    set((show === "paths") === (journey.show === "paths") ? { show } : { show, by: undefined });
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Journeys</h1>
      <nav aria-label="Questions" className="flex gap-1">
        {VIEWS.map(([show, label]) => (
          <button
            key={label}
            type="button"
            aria-pressed={journey.show === show}
            onClick={() => void open(show)}
            className={`rounded-md px-2.5 py-1.5 hover:bg-raised ${journey.show === show ? "bg-raised text-ink" : "text-muted"}`}
          >
            {label}
          </button>
        ))}
      </nav>
      {journey.show === "visits" ? (
        <Visits journey={journey} names={names} tz={tz} onChange={(change) => void set(change)} />
      ) : journey.show === "retention" ? (
        <Retention
          journey={journey}
          names={names}
          tz={tz}
          onChange={(change) => void set(change)}
        />
      ) : journey.show === "paths" ? (
        <Paths journey={journey} names={names} tz={tz} onChange={(change) => void set(change)} />
      ) : (
        <Funnel
          journey={journey}
          names={names}
          isKnown={metrics.data !== undefined}
          tz={tz}
          set={set}
        />
      )}
    </div>
  );
}

interface FunnelProps {
  journey: Journey;
  names: string[];
  /** Whether the list of names is complete. */
  isKnown: boolean;
  tz: string;
  set: (change: Partial<{ [K in keyof Journey]: Journey[K] | undefined }>) => Promise<void>;
}

/** Shows how far people get through a funnel, whose steps are picked from existing events. */
function Funnel({ journey, names, isKnown, tz, set }: FunnelProps) {
  const steps = journey.steps?.length
    ? journey.steps
    : proposedSteps(names).map((name) => stepOf(name));
  // People can be grouped by a property of any step, not only the first.
  const { said, isLoading } = useQueries({
    queries: [...new Set(steps.map(eventIn))].map((event) => propertiesQuery(event, journey, tz)),
    combine: (all) => ({ said: all.map(({ data }) => data ?? []), isLoading: all[0]?.isLoading }),
  });
  const isLater =
    journey.by !== undefined && !DIMENSIONS.includes(journey.by) && !said[0]?.includes(journey.by);
  const asked = steps.length >= 2 ? funnelQuery(steps, { ...journey, by: undefined }, tz) : null;
  const funnel = useFunnel(asked);
  const estimate = useEstimate(asked, funnel.isFetched);
  // `isLater` is only a guess until the first step's properties are known.
  const byGroup = useFunnel(
    asked && journey.by && !(isLater && isLoading)
      ? funnelQuery(steps, journey, tz, isLater)
      : null,
  );
  // Hide a previous answer that was grouped by another property.
  const groups = byGroup.data?.data.every(
    ({ group, rest }) =>
      !byGroup.isPlaceholderData || rest || (group && journey.by && journey.by in group),
  )
    ? byGroup.data.data
    : null;
  const earlier = useFunnel(
    asked && funnel.data && journey.compare
      ? earlierQuery(asked, journey.compare, funnel.data.receipt)
      : null,
  );
  // Another funnel has other people.
  const setSteps = (next: string[]) => void set({ steps: next, at: undefined, state: undefined });
  const answer = estimate ?? funnel.data;
  const whole = answer?.data[0];
  const isExact = funnel.data !== undefined && !funnel.isPlaceholderData;
  // The previous answer is shown until the current one arrives.
  const isOld = !isExact && !estimate;
  const before = journey.compare && isExact ? earlier.data?.data[0] : undefined;
  const receipt = answer && covered(answer.receipt, tz);
  const excluded = excludedIn(journey);
  const toggleExcluded = (name: string) => {
    const next = excluded.includes(name)
      ? excluded.filter((other) => other !== name)
      : [...excluded, name];
    if (next.length <= EXCLUDED_MAX) void set({ exclude: next.length ? next : undefined });
  };
  const isAny = journey.order === "any";
  const title = steps.map(stepInWords).join(isAny ? ", " : " → ");

  return (
    <>
      <section aria-label="The funnel" className="flex flex-col gap-2">
        <div className="flex flex-wrap items-center gap-2">
          <StepPicker steps={steps} names={names} onChange={setSteps} />
        </div>
        <div className="flex flex-wrap items-center gap-2">
          <select
            aria-label="Time from the first step to the last"
            className={field}
            value={journey.window ?? WINDOW_DEFAULT}
            onChange={(e) => void set({ window: e.target.value as Journey["window"] })}
          >
            {WINDOWS.map((window) => (
              <option key={window} value={window}>
                within {window}
              </option>
            ))}
          </select>
          <select
            aria-label="Order of the steps"
            className={field}
            value={journey.order ?? ""}
            onChange={(e) => void set({ order: (e.target.value || undefined) as Journey["order"] })}
          >
            <option value="">in this order</option>
            <option value="strict">with nothing in between</option>
            <option value="any">in any order</option>
          </select>
          {isAny ? null : (
            <Picker
              label="Excluded"
              shown={excluded.join(", ") || "nothing"}
              options={[...new Set([...names, ...excluded])].map((value) => ({ value }))}
              selected={excluded}
              onToggle={toggleExcluded}
              isMany
            />
          )}
          <Picker
            label="By"
            shown={journey.by ?? "nothing"}
            options={fieldsOf(steps.map(eventIn), said)}
            selected={journey.by ? [journey.by] : []}
            onToggle={(by) => void set({ by: by === journey.by ? undefined : by })}
          />
        </div>
      </section>
      <Panel
        title={title || "Journeys"}
        hint={`How many people did ${isAny ? "these, in any order" : "one after the other"}; each counts once`}
        tz={tz}
        actions={
          // Alerts support neither another order nor exclusions, and would watch a different
          // funnel.
          asked && !journey.order && !excluded.length ? (
            <AlertMe
              title={title}
              question={{
                funnel: steps.join(","),
                window: journey.window ?? WINDOW_DEFAULT,
                filters: journey.filter ?? [],
                // Suggest a threshold 20% below the current value.
                ...(isExact && whole?.conversion_settled
                  ? { limit: Number((0.8 * whole.conversion_settled).toPrecision(2)) }
                  : {}),
              }}
            />
          ) : undefined
        }
        figure={
          whole ? (
            <p className={`flex flex-wrap items-baseline gap-x-3 ${isOld ? "opacity-60" : ""}`}>
              <span className="tabular text-2xl font-semibold" data-testid="conversion">
                {estimate ? `≈ ${shareText(whole.conversion)}` : percent(whole.conversion)}
              </span>
              <span className="text-muted">
                came through
                {estimate ||
                whole.conversion_settled === null ||
                whole.conversion_settled === whole.conversion
                  ? ""
                  : `, ${percent(whole.conversion_settled)} of those whose time is over`}
              </span>
              <Compared
                now={whole}
                isExpired={isExpired(earlier.data?.receipt)}
                before={before}
                comparedWith={comparedWith(journey.compare)}
                good="up"
              />
              <span role="status" className="text-xs text-warn">
                {estimate ? `Estimate from one person in ${SAMPLE}; the exact numbers follow` : ""}
              </span>
            </p>
          ) : undefined
        }
      >
        {asked === null ? (
          names.length ? (
            <p className="py-10 text-center text-muted">
              Add a second step, to see how many people come to it.
            </p>
          ) : isKnown ? (
            <NoEventsYet event="page_view" />
          ) : (
            <Skeleton height="h-56" />
          )
        ) : funnel.isError && !funnel.data ? (
          <Failed error={funnel.error} onRetry={() => void funnel.refetch()} />
        ) : !answer || !whole ? (
          <Skeleton height="h-56" />
        ) : (
          <div aria-busy={!isExact} className={`transition-opacity ${isOld ? "opacity-60" : ""}`}>
            <Steps
              group={whole}
              asked={answer.asked}
              isEstimate={estimate !== undefined}
              before={isExpired(earlier.data?.receipt) ? undefined : before}
              comparedWith={comparedWith(journey.compare)}
              picked={
                journey.at && journey.state ? { at: journey.at, state: journey.state } : undefined
              }
              onPick={(at, state) => void set({ at, state })}
            />
          </div>
        )}
        {whole && journey.by ? (
          <div className="mt-4">
            {byGroup.isError && !byGroup.data ? (
              <Failed error={byGroup.error} onRetry={() => void byGroup.refetch()} />
            ) : groups ? (
              <ByGroup
                groups={groups}
                names={rowNames(byGroup.data?.asked ?? "")}
                by={journey.by}
              />
            ) : (
              <Skeleton height="h-32" />
            )}
          </div>
        ) : null}
        {receipt ? (
          <p
            className={`mt-3 text-xs ${receipt.isBad ? "text-warn" : "text-muted"}`}
            data-testid="covered"
          >
            {receipt.text}
          </p>
        ) : null}
      </Panel>
      {asked && journey.at && journey.state ? (
        <People
          asked={asked}
          at={journey.at}
          state={journey.state}
          step={isAny ? `${journey.at} of the steps` : stepInWords(steps[journey.at - 1] ?? "")}
          tz={tz}
          onClose={() => void set({ at: undefined, state: undefined })}
        />
      ) : null}
    </>
  );
}

/**
 * Returns the fields that people can be grouped by: the common event fields, and each step's
 * properties with the first step that has them.
 */
function fieldsOf(events: readonly string[], said: readonly string[][]) {
  const fields = new Map<string, string | undefined>(DIMENSIONS.map((name) => [name, undefined]));
  const names = [...new Set(events)];
  for (const [i, own] of said.entries()) {
    for (const name of own)
      if (!fields.has(name)) fields.set(name, i > 0 ? `from ${names[i]} on` : undefined);
  }
  return [...fields].map(([value, hint]) => ({ value, hint }));
}

/** The same steps of each group, beside each other. */
function ByGroup({ groups, names, by }: { groups: FunnelGroup[]; names: string[]; by: string }) {
  return (
    <section className="overflow-x-auto" aria-label="By group" tabIndex={0}>
      <table className="tabular w-full text-left">
        <thead className="text-xs text-muted">
          <tr>
            <th className="py-1.5 font-normal">{by}</th>
            {names.map((name, i) => (
              // biome-ignore lint/suspicious/noArrayIndexKey: a step is its place
              <th key={i} className="px-3 text-right font-normal">
                {name}
              </th>
            ))}
            <th className="text-right font-normal">Came through</th>
          </tr>
        </thead>
        <tbody>
          {groups.map((group) => (
            <tr key={JSON.stringify([group.group, group.rest])} className="border-t border-line">
              <td className="py-1.5">
                {group.rest ? "All others" : shownName(group.group?.[by] ?? null)}
              </td>
              {group.steps.map((step, i) => (
                // biome-ignore lint/suspicious/noArrayIndexKey: a step is its place
                <td key={i} className="px-3 text-right">
                  {number(step.people)}
                  {step.from_previous === null ? null : (
                    <span className="ml-2 text-xs text-muted">{percent(step.from_previous)}</span>
                  )}
                </td>
              ))}
              <td className="text-right font-medium">{percent(group.conversion)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </section>
  );
}
