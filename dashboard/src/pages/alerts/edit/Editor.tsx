import { useMutation, useQueryClient } from "@tanstack/react-query";
import { type ReactNode, useEffect, useRef, useState } from "react";
import { type Channel, type Rule, saveAlert } from "../../../api/alerts";
import { stepOf, stepsIn } from "../../../api/journeys/steps";
import { pairsOf } from "../../boards/proposal/eventRoles";
import { AGGREGATES } from "../../explore/question";
import { StepPicker } from "../../journeys/StepPicker";
import { NewChannel } from "../channels/NewChannel";
import { Trial } from "../trial/Trial";
import {
  AGAINST,
  type Draft,
  hasAmount,
  hasTime,
  isChange,
  isShare,
  KINDS,
  type Kind,
  nameFor,
  OF_NODES,
  OF_PEOPLE,
  OVERS,
  OVERS_OF_PEOPLE,
  ruleOf,
  WAYS,
  type Way,
  WINDOWS,
  waysOf,
} from "./draft";

const field = "rounded-md border border-line bg-transparent px-2.5 py-1.5 text-ink";
const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";
const SEVERITIES = ["critical", "error", "warning", "info"] as const;
const EXAMPLES = {
  metric: "page_view",
  formula: "signup_completed / signup_started",
  funnel: "signup_started,signup_completed",
  promql: "sum by (country_code) (rate(error_occurred[5m]))",
  fleet: "disk_free < 10%",
} as const;
/** Advanced options that few rules need. */
const MORE = {
  clear: { label: "Over when it is back at", example: "where it began" },
  repeat: { label: "Tell again every", example: "never, or 4h" },
  description: { label: "What whoever is told should know", example: "" },
  runbook: { label: "Where it says what to do", example: "https://" },
} as const;

interface EditorProps {
  draft: Draft;
  onChange: (draft: Draft) => void;
  /** Called after saving or cancelling. */
  onDone: () => void;
  /** Metric names to suggest. */
  metrics: string[];
  channels: Channel[];
  /** The cluster has a mail server. */
  hasMail: boolean;
  /** The names of existing alerts. */
  taken: string[];
  tz: string;
}

export function Editor({
  draft,
  onChange,
  onDone,
  metrics,
  channels,
  hasMail,
  taken,
  tz,
}: EditorProps) {
  const [isAdding, setAdding] = useState(false);
  const client = useQueryClient();
  const rule = ruleOf(draft);
  const save = useMutation({
    mutationFn: saveAlert,
    onSuccess: async ({ alert, warnings }) => {
      // The list of alerts shows these warnings, too.
      const isFine = warnings.every((warning) => /nobody is told|is judged from/.test(warning));
      // Saving a correction must update this alert rather than create another.
      if (!isFine) onChange({ ...draft, name: alert.name, version: alert.version });
      await client.invalidateQueries({ queryKey: ["alerts"] });
      if (isFine) onDone();
    },
  });
  const set = (part: Partial<Draft>) => {
    save.reset();
    onChange({ ...draft, ...part });
  };
  const text = (
    name: "name" | "metric" | "called" | "group" | "filter" | "amount" | "for",
    label: string,
    placeholder: string,
  ) => (
    <Labelled label={label}>
      <input
        className={`${field} ${name === "amount" || name === "for" ? "w-20" : name === "metric" && ["formula", "promql"].includes(draft.kind) ? "w-96 max-w-full font-mono leading-5" : ""}`}
        placeholder={placeholder}
        value={draft[name]}
        list={
          name !== "metric"
            ? undefined
            : { metric: "metrics", fleet: "of nodes", formula: "", funnel: "", promql: "" }[
                draft.kind
              ] || undefined
        }
        onChange={(event) => set({ [name]: event.target.value })}
      />
    </Labelled>
  );
  const choice = <T extends string>(
    label: string,
    value: T,
    all: Record<T, string>,
    pick: (value: T) => void,
  ) => (
    <Labelled label={label}>
      <select className={field} value={value} onChange={(event) => pick(event.target.value as T)}>
        {Object.entries<string>(all).map(([of, name]) => (
          <option key={of} value={of}>
            {name}
          </option>
        ))}
      </select>
    </Labelled>
  );
  const known = channels.map(({ name }) => name).join(" ");
  const before = useRef<string | null>(null);
  // biome-ignore lint/correctness/useExhaustiveDependencies: only channels that are new are chosen by themselves
  useEffect(() => {
    const [old, all] = [before.current?.split(" "), known.split(" ").filter((name) => name)];
    before.current = known;
    const isFirst = old === undefined || (old.length === 1 && old[0] === "");
    // Preselect channels: the only existing one for a new alert, and any added from this form.
    const added = isFirst
      ? draft.version === null && all.length === 1
        ? all
        : []
      : all.filter((name) => !old.includes(name));
    const others = added.filter((name) => !draft.to.includes(name));
    if (others.length) onChange({ ...draft, to: [...draft.to, ...others] });
  }, [known]);
  const ways = Object.fromEntries(waysOf(draft.kind).map((way) => [way, WAYS[way]])) as Record<
    Way,
    string
  >;
  const offered: Record<string, string> = draft.kind === "funnel" ? OVERS_OF_PEOPLE : OVERS;
  const overs = draft.over in offered ? offered : { ...offered, [draft.over]: draft.over };
  const named = (names: readonly string[]) =>
    Object.fromEntries(names.map((name) => [name, name])) as Record<string, string>;
  const { rest } = draft;
  const setKind = (kind: Kind) => {
    const [pair] = pairsOf(metrics);
    const steps = pair
      ? [pair.begun, pair.done]
      : metrics.filter((name) => name !== "*").slice(0, 2);
    if (kind === "funnel")
      set({ ...OF_PEOPLE, metric: steps.map((name) => stepOf(name)).join(",") });
    else
      set({
        kind,
        metric: "",
        way: waysOf(kind).includes(draft.way) ? draft.way : (waysOf(kind)[0] ?? ">"),
      });
  };
  /** An option that is cleared is removed from the rule. */
  const setMore = (name: keyof typeof MORE | "min_events" | "unknown", value: string) => {
    const { [name]: _, ...others } = rest;
    const said = name === "min_events" ? { min_events: Number(value) || 0 } : { [name]: value };
    set({ rest: value.trim() ? ({ ...others, ...said } as Omit<Partial<Rule>, "query">) : others });
  };
  return (
    <form
      aria-label="Alert"
      className="flex flex-col gap-4"
      onSubmit={(event) => {
        event.preventDefault();
        // A new alert never replaces an existing one.
        save.mutate({ name: nameFor(draft, taken), rule, version: draft.version ?? 0 });
      }}
    >
      <datalist id="metrics">
        {metrics.map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
      <datalist id="of nodes">
        {OF_NODES.map((condition) => (
          <option key={condition} value={condition} />
        ))}
      </datalist>
      <div className="flex flex-wrap items-end gap-3">
        {choice("Tell me when", draft.kind, KINDS, setKind)}
        {draft.kind === "funnel" ? (
          <fieldset className="flex flex-col gap-1 text-xs text-muted">
            <legend className="mb-1">of those who go through</legend>
            <span className="flex flex-wrap items-center gap-2 text-sm text-ink">
              <StepPicker
                steps={stepsIn(draft.metric)}
                names={metrics.filter((name) => name !== "*")}
                onChange={(steps) => set({ metric: steps.join(",") })}
              />
            </span>
          </fieldset>
        ) : (
          text("metric", KINDS[draft.kind], EXAMPLES[draft.kind])
        )}
        {draft.kind === "funnel"
          ? choice(
              "with this much time",
              draft.window,
              (draft.window in WINDOWS
                ? WINDOWS
                : { ...WINDOWS, [draft.window]: draft.window }) as Record<string, string>,
              (window) => set({ window }),
            )
          : null}
        {draft.kind === "metric"
          ? choice(
              "counted as",
              draft.agg,
              named([...new Set([...AGGREGATES, draft.agg])]),
              (agg) => set({ agg }),
            )
          : null}
        {draft.kind === "fleet"
          ? null
          : choice(
              draft.kind === "funnel" ? "the share that comes through" : "which",
              draft.way,
              ways,
              (way) =>
                set(
                  way === "unusual"
                    ? { way, tz, for: "0s" }
                    : isChange(way)
                      ? { way, per: "", tz: draft.tz || tz }
                      : { way },
                ),
            )}
        {hasAmount(draft.way) ? text("amount", isShare(draft) ? "percent" : "number", "20") : null}
        {draft.kind !== "metric" &&
        draft.kind !== "funnel" &&
        hasAmount(draft.way) &&
        !isChange(draft.way)
          ? choice("in", draft.isPercent ? "%" : "1", { "1": "as it is", "%": "percent" }, (unit) =>
              set({ isPercent: unit === "%" }),
            )
          : null}
        {isChange(draft.way)
          ? choice("against", draft.against, AGAINST, (against) => set({ against }))
          : null}
        {hasTime(draft)
          ? choice(
              draft.kind === "funnel" ? "of who began within" : "within",
              draft.over,
              overs,
              (over) => set({ over }),
            )
          : null}
        {draft.kind === "metric" && hasAmount(draft.way) ? (
          <Labelled label="as a share of">
            <input
              className={field}
              placeholder="nothing, or page_view"
              value={draft.per}
              list="metrics"
              // A share is compared with a number.
              onChange={({ target }) =>
                set({ per: target.value, ...(isChange(draft.way) ? { way: "<" as const } : {}) })
              }
            />
          </Labelled>
        ) : null}
        {draft.kind === "funnel" ? null : text("for", "and that lasts", "5m")}
      </div>
      {draft.kind === "fleet" ? (
        <p className="text-muted">
          How nodes were is not kept, so this cannot be tried on the past.
        </p>
      ) : (
        <Trial
          rule={rule}
          tz={tz}
          onKept={(metric) => set({ metric })}
          onOver={(over) => set({ over })}
          onFixed={(fixed) => set(fixed)}
        />
      )}
      <div className="flex flex-wrap items-end gap-3">
        {draft.kind === "promql" || draft.kind === "fleet" || draft.kind === "funnel"
          ? null
          : text("group", "Each of these for itself", "none, or country_code")}
        {draft.kind === "promql" || draft.kind === "fleet"
          ? null
          : text("filter", "Only these", "all, or country_code:DE")}
        {draft.kind === "metric" || draft.kind === "fleet"
          ? null
          : text("called", "What messages call it", "conversion")}
        {choice(
          "How bad it is",
          draft.severity,
          named(SEVERITIES) as Record<Draft["severity"], string>,
          (severity) => set({ severity }),
        )}
        <fieldset className="flex flex-col gap-1 text-xs text-muted">
          <legend className="mb-1">Who is told</legend>
          <span className="flex min-h-8 flex-wrap items-center gap-3">
            {channels.length === 0 ? "nobody yet" : null}
            {channels.map(({ name }) => (
              <label key={name} className="flex items-center gap-1.5 text-ink">
                <input
                  type="checkbox"
                  checked={draft.to.includes(name)}
                  onChange={({ target }) =>
                    set({
                      to: target.checked
                        ? [...draft.to, name]
                        : draft.to.filter((of) => of !== name),
                    })
                  }
                />
                {name}
              </label>
            ))}
            <button
              type="button"
              aria-expanded={isAdding}
              className={button}
              onClick={() => setAdding(!isAdding)}
            >
              New channel
            </button>
          </span>
        </fieldset>
        {draft.version === null
          ? text("name", "Name", nameFor({ ...draft, name: "" }, taken))
          : null}
        <button
          type="submit"
          disabled={save.isPending || draft.metric.trim() === ""}
          className={`${button} font-medium`}
        >
          Save
        </button>
        <button type="button" className={button} onClick={onDone}>
          {save.data ? "Close" : "Cancel"}
        </button>
      </div>
      {isAdding ? (
        <div className="rounded-lg border border-line p-3">
          <NewChannel hasMail={hasMail} />
        </div>
      ) : null}
      <details className="text-xs text-muted">
        <summary className="cursor-pointer">
          More: when it is over, how often it is told, what to do then
        </summary>
        <div className="mt-3 flex flex-wrap items-end gap-3">
          {draft.kind === "promql" || draft.kind === "fleet" ? null : (
            <Labelled label="Judged from so many events on">
              <input
                className={`${field} w-24`}
                inputMode="numeric"
                placeholder="1"
                value={String(rest.min_events || "")}
                onChange={(event) => setMore("min_events", event.target.value)}
              />
            </Labelled>
          )}
          {draft.kind === "fleet" ? null : (
            <Labelled label="If it cannot be known">
              <select
                className={field}
                value={String(rest.unknown ?? "keep")}
                onChange={({ target }) =>
                  setMore("unknown", target.value === "alert" ? "alert" : "")
                }
              >
                <option value="keep">leave it as it was</option>
                <option value="alert">tell me that, too</option>
              </select>
            </Labelled>
          )}
          {Object.entries(MORE).map(([name, { label, example }]) => (
            <Labelled key={name} label={label}>
              <input
                className={`${field} ${name === "clear" || name === "repeat" ? "" : "w-72"}`}
                placeholder={example}
                value={String(rest[name as keyof typeof MORE] ?? "")}
                onChange={(event) => setMore(name as keyof typeof MORE, event.target.value)}
              />
            </Labelled>
          ))}
        </div>
      </details>
      <p role="status" className="min-h-5 text-xs break-words text-warn">
        {save.error ? save.error.message : save.data?.warnings.join(". ")}
      </p>
    </form>
  );
}

function Labelled({ label, children }: { label: string; children: ReactNode }) {
  return (
    // biome-ignore lint/a11y/noLabelWithoutControl: the control is what it is given
    <label className="flex flex-col gap-1 text-xs text-muted">
      {label}
      {children}
    </label>
  );
}
