// Shows what a rule would have done on past data, both while it is edited and once it is saved.
import { Problem, queryString } from "@tallymesh/react";
import { keepPreviousData, useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { type Rule, type Tried, tryRule } from "../../../api/alerts";
import { keepQuery } from "../../../api/metrics/replays";
import { Chart } from "../../../charts/Chart";
import { SERIES_COLORS, type Series } from "../../../charts/model";
import { count, moment, number, percent, soon } from "../../../lib/format";
import { Skeleton } from "../../../panels/states";
import {
  byHourOf,
  type Fixed,
  fixedOf,
  fromFirst,
  isUntried,
  limitOf,
  silenceOf,
} from "./trialResult";

/** How soon the trial is repeated if there was no data, in milliseconds. */
const EMPTY_POLL_MS = 3_000;
/** How long to wait after the last keystroke, in milliseconds. */
const PAUSE_MS = 400;
export const RANGES = { "1d": "day", "7d": "week", "30d": "30 days" } as const;
const LINES_MAX = 5;

function useSettled<T>(value: T): T {
  const [settled, setSettled] = useState(value);
  const text = JSON.stringify(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(JSON.parse(text) as T), PAUSE_MS);
    return () => clearTimeout(timer);
  }, [text]);
  return settled;
}

const aboutOf = ({ query }: Rule) => query.promql || query.formula || query.funnel || query.metric;

interface TrialProps {
  rule: Rule;
  tz: string;
  /** Called with the name of the new metric when a query that no metric covered is saved as one. */
  onKept?: (metric: string) => void;
  /** Switches to a longer period, which may be more conclusive. */
  onOver?: (over: string) => void;
  /** Switches to a fixed threshold, in place of a change that cannot be evaluated yet. */
  onFixed?: (fixed: Fixed) => void;
}

export function Trial({ rule, tz, onKept, onOver, onFixed }: TrialProps) {
  const [range, setRange] = useState<keyof typeof RANGES>("7d");
  const asked = useSettled(rule);
  const tried = useQuery({
    queryKey: ["alert trial", asked, range],
    queryFn: ({ signal }) => tryRule(asked, range, signal),
    enabled: aboutOf(asked) !== "",
    placeholderData: keepPreviousData,
    // Keep polling while a new metric's history is being counted.
    refetchInterval: ({ state }) =>
      state.data && isUntried(state.data, asked) ? EMPTY_POLL_MS : false,
    retry: false,
  });
  const silence =
    tried.data && !tried.error && !tried.isPlaceholderData ? silenceOf(tried.data, asked) : null;
  const isUncounted =
    onKept !== undefined &&
    // A formula cannot be saved as a single metric.
    asked.query.metric !== "" &&
    tried.error instanceof Problem &&
    tried.error.body.code === "unknown_dimension" &&
    !tried.error.body.did_you_mean;
  return (
    <div className="flex flex-col gap-2">
      {isUncounted ? <KeepFirst rule={asked} onKept={onKept} /> : null}
      <div className="flex flex-wrap items-center gap-3">
        <p role="status" className="min-w-0 flex-1 break-words">
          {aboutOf(asked) === "" ? "Say what it is about, and see what would have happened." : null}
          {tried.error && !isUncounted ? (
            <span className="text-warn">{tried.error.message}</span>
          ) : null}
          {tried.data &&
          !tried.data.young &&
          !isUntried(tried.data, asked) &&
          !tried.error &&
          aboutOf(asked) !== ""
            ? told(tried.data, range)
            : null}
          {tried.data?.young && !tried.error ? <NotYet young={tried.data.young} tz={tz} /> : null}
          {silence ? <span className="block text-muted">{silence.why}</span> : null}
        </p>
        {tried.data?.young && onFixed ? <OfferFixed rule={asked} onFixed={onFixed} /> : null}
        {silence?.isTooShort && onOver ? (
          <button
            type="button"
            className="rounded-md border border-line px-3 py-1.5 hover:bg-raised"
            onClick={() => onOver("1h")}
          >
            Look at an hour at a time
          </button>
        ) : null}
        <label className="flex items-center gap-2 text-xs text-muted">
          Tried on the last
          <select
            className="rounded-md border border-line bg-transparent px-2 py-1 text-ink"
            value={range}
            onChange={(event) => setRange(event.target.value as keyof typeof RANGES)}
          >
            {Object.entries(RANGES).map(([value, name]) => (
              <option key={value} value={value}>
                {name}
              </option>
            ))}
          </select>
        </label>
      </div>
      {tried.data?.warnings.map((warning) => (
        <p key={warning} className="text-xs text-warn">
          {warning}
        </p>
      ))}
      {tried.isLoading ? <Skeleton height="h-52" /> : null}
      {tried.data && !tried.error ? (
        <Drawn tried={fromFirst(tried.data)} rule={asked} tz={tz} />
      ) : null}
    </div>
  );
}

/** Shows when there will be enough history to compare with. */
export function NotYet({
  young: { needs, judged_from: from },
  tz,
}: {
  young: NonNullable<Tried["young"]>;
  tz: string;
}) {
  return (
    <span className="text-warn">
      Needs {needs} of history:{" "}
      {from ? `judged from ${soon(Date.parse(from), tz)}` : "there are no such events so far"}.
    </span>
  );
}

function OfferFixed({ rule, onFixed }: { rule: Rule; onFixed: (fixed: Fixed) => void }) {
  const hours = useQuery({
    queryKey: ["alert by the hour", rule],
    queryFn: ({ signal }) => tryRule(byHourOf(rule), "1d", signal),
    retry: false,
  });
  const fixed = hours.data ? fixedOf(hours.data, rule.when) : null;
  if (!fixed) {
    return hours.data ? (
      <span className="text-muted">
        There were hours without any, so no limit of an hour fits yet; &ldquo;does not come any
        more&rdquo; works today.
      </span>
    ) : null;
  }
  return (
    <button
      type="button"
      className="rounded-md border border-line px-3 py-1.5 hover:bg-raised"
      onClick={() => onFixed(fixed)}
    >
      Use a limit that works today: {fixed.way === "<" ? "less" : "more"} than{" "}
      {number(Number(fixed.amount))} within an hour
    </button>
  );
}

/** Alerts only watch metrics, so a query that needs raw events must be saved as a metric first. */
function KeepFirst({ rule: { query }, onKept }: { rule: Rule; onKept: (metric: string) => void }) {
  const client = useQueryClient();
  const { metric, agg, group_by: groupBy = [], filter: filters = [] } = query;
  const keep = useMutation({
    mutationFn: keepQuery,
    onSuccess: async ({ definition }) => {
      await client.invalidateQueries({ queryKey: ["catalogue"] });
      onKept(definition.name);
    },
  });
  const asked = queryString({ metric, agg: [agg], groupBy, filters, range: "1h" });
  return (
    <div className="flex flex-wrap items-center gap-3">
      <p className="min-w-0 flex-1 break-words">
        Only the events themselves say that so far, and an alert looks every minute.
        {keep.error ? <span className="block text-warn">{keep.error.message}</span> : null}
      </p>
      <button
        type="button"
        disabled={keep.isPending}
        className="rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40"
        onClick={() => keep.mutate({ query: asked, name: "" })}
      >
        Count it from now on
      </button>
    </div>
  );
}

const told = ({ incidents, messages }: Tried, range: keyof typeof RANGES) =>
  incidents.length === 0
    ? `In the last ${RANGES[range]} nobody would have heard of it.`
    : `In the last ${RANGES[range]}: ${count(incidents.length, "incident")}; whoever is told would have had ${count(messages, "message")}.`;

function Drawn({ tried, rule, tz }: { tried: Tried; rule: Rule; tz: string }) {
  const [fromMs, stepMs] = [Date.parse(tried.from), tried.step_s * 1_000];
  const times = (tried.lines[0]?.values ?? []).map((_, i) => fromMs + i * stepMs);
  if (times.length === 0) {
    return (
      <p className="py-6 text-center text-muted">
        {isUntried(tried, rule)
          ? "There are no numbers to try it on yet."
          : "It gave no value in that time."}
      </p>
    );
  }
  const isRatio = rule.query.per !== undefined || /^[<>]=?.*%$/.test(rule.when.trim());
  const print = (value: number | null) => (isRatio ? percent(value) : number(value));
  const lines: Series[] = tried.lines.slice(0, LINES_MAX).map(({ group, values }, i) => ({
    key: `group ${i}`,
    label:
      Object.values(group)
        .map((value) => value ?? "(none)")
        .join(", ") ||
      rule.query.name ||
      aboutOf(rule),
    values,
    color: SERIES_COLORS[i] ?? "var(--muted)",
    kind: "line",
  }));
  const [first] = tried.lines;
  const expected: Series[] = first?.expected.some((value) => value !== null)
    ? [
        {
          key: "expected",
          label: "Usual",
          values: first.expected,
          color: "var(--muted)",
          kind: "line",
          isFaint: true,
        },
      ]
    : [];
  const isIn = (ms: number) =>
    tried.incidents.some(
      ({ from, to }) => Date.parse(from) < ms + stepMs && (to === null || Date.parse(to) > ms),
    );
  const top = times.map((ms, i) =>
    isIn(ms) ? Math.max(...tried.lines.map((line) => line.values[i] ?? 0)) : null,
  );
  const during: Series[] = tried.incidents.length
    ? [{ key: "incident", label: "Incident", values: top, color: "var(--bad)", kind: "bar" }]
    : [];
  const limit = limitOf(rule.when);
  return (
    <>
      <Chart
        summary={`${rule.query.name || aboutOf(rule)} and what would have been an incident`}
        times={times}
        series={[...during, ...lines, ...expected]}
        tz={tz}
        height={200}
        stepMs={stepMs}
        format={print}
        {...(isRatio ? { axes: { left: (tick: number) => percent(tick) } } : {})}
        {...(limit
          ? {
              lines: [
                {
                  value: limit.value,
                  label: `the limit, ${print(limit.value)}`,
                  color: "var(--bad)",
                },
              ],
            }
          : {})}
      />
      {tried.incidents.length ? (
        <ul
          aria-label="What would have been an incident"
          className="max-h-32 overflow-auto text-xs"
          tabIndex={0}
        >
          {tried.incidents.toReversed().map((incident) => (
            <li key={incident.from} className="py-0.5">
              <span className="tabular text-muted">{moment(Date.parse(incident.from), tz)}</span>{" "}
              {incident.groups[0]?.says}
            </li>
          ))}
        </ul>
      ) : null}
    </>
  );
}
