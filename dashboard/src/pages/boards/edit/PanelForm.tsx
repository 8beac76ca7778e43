// The form beside a panel that edits what it shows. Each change is visible at once.
import { useQuery } from "@tanstack/react-query";
import { Activity, ChartColumn, ChartLine, ChartPie, Hash, List, X } from "lucide-react";
import { type ReactNode, useEffect, useRef, useState } from "react";
import type { Asked, BoardPanel, Picture } from "../../../api/dashboards";
import { saidQuery } from "../../../api/events/properties";
import { allMetrics } from "../../../api/metrics/metrics";
import { eventsFirst } from "../../../components/matching";
import { Picker } from "../../../components/Picker";
import { useView } from "../../../search/useView";
import { AGGREGATES, aggregatesBy, dimensionsOf, nameInFormula } from "../../explore/question";
import { filtersOf, listOf, pictureOf, titleOf, wantedBy } from "../questions";
import { FilterForm } from "./FilterForm";
import { Labelled, MoreForm } from "./MoreForm";

const KINDS = { query: "Numbers", promql: "PromQL", sql: "SQL", text: "Text" } as const;
const PICTURES: Record<Picture, { name: string; icon: ReactNode; of: "groups" | "one" | "any" }> = {
  line: { name: "Lines", icon: <ChartLine size={15} aria-hidden />, of: "any" },
  bar: { name: "Bars", icon: <ChartColumn size={15} aria-hidden />, of: "any" },
  ranking: { name: "Ranking", icon: <List size={15} aria-hidden />, of: "groups" },
  ring: { name: "Ring", icon: <ChartPie size={15} aria-hidden />, of: "groups" },
  number: { name: "Number", icon: <Hash size={15} aria-hidden />, of: "one" },
  now: { name: "Now", icon: <Activity size={15} aria-hidden />, of: "one" },
};
/**
 * Returns a chart type that fits the grouping, changing it as little as possible: lines stay lines,
 * one per group. A single number becomes a ranking when grouped, and a list of groups becomes a
 * number when not.
 */
export function fitting(picture: Picture, isGrouped: boolean): Picture {
  const { of } = PICTURES[picture];
  if (isGrouped) return of === "one" ? "ranking" : picture;
  return of === "groups" ? "number" : picture;
}
const EVERY = { value: "*", hint: "Every event" };
const input = "w-full rounded-md border border-line bg-surface px-2.5 py-1.5 text-sm text-ink";
const segment = (isOn: boolean) =>
  `inline-flex items-center gap-1.5 rounded px-2.5 py-1 ${isOn ? "bg-raised font-medium" : "text-muted hover:text-ink"}`;

interface FormProps {
  panel: BoardPanel;
  onChange: (panel: BoardPanel) => void;
  onClose: () => void;
}

export function PanelForm({ panel, onChange, onClose }: FormProps) {
  const title = useRef<HTMLHeadingElement>(null);
  useEffect(() => title.current?.focus(), []);
  const set = (change: Partial<BoardPanel>) => onChange({ ...panel, ...change });
  return (
    <aside
      aria-label="Panel"
      className="fixed inset-y-0 right-0 z-20 flex w-88 max-w-full flex-col gap-4 overflow-y-auto border-l border-line bg-surface p-4 shadow-2xl"
      onKeyDown={(event) => {
        if (event.key === "Escape" && !event.defaultPrevented) onClose();
      }}
    >
      <header className="flex items-center justify-between">
        <h2 ref={title} tabIndex={-1} className="font-medium outline-none">
          Panel
        </h2>
        <button
          type="button"
          aria-label="Close"
          className="rounded p-1 text-muted hover:bg-raised"
          onClick={onClose}
        >
          <X size={16} aria-hidden />
        </button>
      </header>
      <fieldset className="flex self-start rounded-md border border-line p-0.5">
        <legend className="sr-only">Kind</legend>
        {Object.entries(KINDS).map(([kind, name]) => (
          <button
            key={kind}
            type="button"
            aria-pressed={panel.kind === kind}
            className={segment(panel.kind === kind)}
            onClick={() => set({ kind, ...(kind === "text" ? { text: panel.text ?? "" } : {}) })}
          >
            {name}
          </button>
        ))}
      </fieldset>
      {panel.kind === "text" ? (
        <Labelled name="Text" hint="A line that begins with # is a heading, one with - an item">
          <textarea
            className={`${input} h-48`}
            value={panel.text ?? ""}
            onChange={(event) => set({ text: event.target.value })}
          />
        </Labelled>
      ) : panel.kind === "promql" ? (
        <Expression
          name="Expression"
          example="sum by (country_code) (rate(page_view[5m]))"
          text={panel.promql ?? ""}
          onChange={(promql) => set({ promql })}
        />
      ) : panel.kind === "sql" ? (
        <Expression
          name="Statement; $from and $to are the time of the page"
          example="select event, count(*) as events from events where time >= $from and time < $to group by event"
          text={panel.sql ?? ""}
          onChange={(sql) => set({ sql })}
        />
      ) : (
        <Numbers panel={panel} set={set} />
      )}
      <Labelled name="Title">
        <input
          className={input}
          placeholder={titleOf({ ...panel, title: "" })}
          value={panel.title}
          onChange={(event) => set({ title: event.target.value })}
        />
      </Labelled>
      <button
        type="button"
        className="self-start rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink"
        onClick={onClose}
      >
        Done
      </button>
    </aside>
  );
}

/** How long to wait after the last keystroke before running an expression, in milliseconds. */
const PAUSE_MS = 500;

interface ExpressionProps {
  name: string;
  example: string;
  text: string;
  onChange: (text: string) => void;
}

function Expression({ name, example, text, onChange }: ExpressionProps) {
  const [typed, setTyped] = useState(text);
  const latest = useRef(onChange);
  latest.current = onChange;
  useEffect(() => {
    if (typed === text) return;
    const timer = setTimeout(() => latest.current(typed), PAUSE_MS);
    return () => clearTimeout(timer);
  }, [typed, text]);
  return (
    <Labelled name={name}>
      <textarea
        className={`${input} h-28 font-mono text-xs`}
        placeholder={example}
        value={typed}
        onChange={(event) => setTyped(event.target.value)}
        // Apply the text on blur, so that leaving the field quickly loses nothing.
        onBlur={() => latest.current(typed)}
      />
    </Labelled>
  );
}

function Numbers({
  panel,
  set,
}: {
  panel: BoardPanel;
  set: (change: Partial<BoardPanel>) => void;
}) {
  const asked: Asked = panel.query ?? { metric: "*" };
  const metrics = useQuery({
    queryKey: ["catalogue"],
    queryFn: ({ signal }) => allMetrics(signal),
  });
  const known = metrics.data?.metrics ?? [];
  const { view, tz } = useView();
  const said = useQuery(saidQuery(asked.metric || "*", view, tz));
  const dimensions = dimensionsOf(
    known.find(({ name }) => name === asked.metric)?.dimensions,
    said.data?.names,
  );
  const groups = listOf(asked.group_by);
  const [aggregate = "count"] = wantedBy(asked);
  const options = [
    EVERY,
    ...eventsFirst(known).map((metric) => ({ value: metric.name, hint: metric.description })),
  ];
  const nameOf = (metric: string) => (metric === "*" ? "every event" : metric);
  const picture = pictureOf(panel);
  const ask = (change: Partial<Asked>) => {
    const query = { ...asked, ...change } as Asked;
    const fit = fitting(picture, listOf(query.group_by).length > 0);
    // Both sides of a share use the same aggregate: users of users, events of events.
    const of = panel.of && { ...panel.of, agg: wantedBy(query).slice(0, 1) };
    set({ query, ...(of ? { of } : {}), picture: fit });
  };
  /** Switches between a metric and a formula that starts with it. */
  const change = () => {
    const events = known.filter(({ kind }) => kind === "event").map(({ name }) => name);
    const first = asked.metric && asked.metric !== "*" ? asked.metric : (events[0] ?? "page_view");
    const second = events.find((name) => name !== first) ?? first;
    const { group_by, filter } = asked;
    const formula = [first, second].map(nameInFormula).join(" / ");
    const of = asked.formula ? { metric: "*" } : { metric: "", formula };
    const fit = fitting(picture, groups.length > 0);
    // The "Now" chart cannot show a formula.
    const isNow = fit === "now" && !asked.formula;
    set({ query: { ...of, group_by, filter }, of: undefined, picture: isNow ? "number" : fit });
  };
  return (
    <>
      <div className="flex flex-col items-start gap-2">
        {asked.formula ? (
          <div className="self-stretch">
            <Labelled name="Formula">
              <input
                className={`${input} font-mono text-xs`}
                defaultValue={asked.formula}
                onBlur={(event) =>
                  event.target.value.trim() && ask({ formula: event.target.value.trim() })
                }
              />
            </Labelled>
          </div>
        ) : (
          <>
            <Picker
              label="Count"
              shown={nameOf(asked.metric)}
              options={options}
              selected={[asked.metric]}
              onToggle={(metric) => ask({ metric, group_by: undefined })}
            />
            <Picker
              label="Show"
              shown={aggregate}
              options={[
                ...AGGREGATES.map((value) => ({ value })),
                ...(said.data ? aggregatesBy(said.data) : []),
              ]}
              selected={[aggregate]}
              onToggle={(value) => ask({ agg: [value] })}
            />
          </>
        )}
        <button
          type="button"
          className="text-xs text-muted underline hover:text-ink"
          onClick={change}
        >
          {asked.formula ? "Count one metric" : "Or a formula of several"}
        </button>
        <Picker
          label="By"
          shown={groups.join(", ") || "nothing"}
          options={dimensions}
          selected={groups}
          onToggle={(value) => ask({ group_by: groups.includes(value) ? undefined : [value] })}
        />
        <FilterForm
          metric={asked.metric || "*"}
          dimensions={dimensions}
          filters={filtersOf(asked)}
          onChange={(filter) => ask({ filter: filter.length ? filter : undefined })}
        />
        {asked.formula ? null : (
          <Picker
            label="As a share of"
            shown={panel.of ? nameOf(panel.of.metric) : "nothing"}
            options={[{ value: "nothing" }, ...options]}
            selected={panel.of ? [panel.of.metric] : ["nothing"]}
            onToggle={(metric) =>
              set({ of: metric === "nothing" ? undefined : { metric, agg: [aggregate] } })
            }
          />
        )}
      </div>
      <fieldset className="flex flex-wrap gap-0.5 rounded-md border border-line p-0.5">
        <legend className="sr-only">Picture</legend>
        {Object.entries(PICTURES)
          .filter(([, { of }]) => of === "any" || (of === "groups") === groups.length > 0)
          .filter(([value]) => pictureOf({ ...panel, picture: value as Picture }) === value)
          // The "Now" chart cannot show a formula.
          .filter(([value]) => value !== "now" || !asked.formula)
          .map(([value, { name, icon }]) => (
            <button
              key={value}
              type="button"
              aria-pressed={picture === value}
              className={segment(picture === value)}
              onClick={() => set({ picture: value as Picture })}
            >
              {icon}
              {name}
            </button>
          ))}
      </fieldset>
      {groups.length ? null : (
        <p className="text-xs text-muted">Choose a “By” for a ranking or a ring.</p>
      )}
      <MoreForm
        panel={panel}
        asked={asked}
        isOverTime={picture === "line" || picture === "bar"}
        isGrouped={groups.length > 0}
        set={set}
        ask={ask}
      />
    </>
  );
}
