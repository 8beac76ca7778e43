// The frame of every panel: title, figure and data quality. Missing, stale or estimated data is
// reported here, so that no chart can omit it.

import { conditionOf, type MetricQuery } from "@tallymesh/react";
import { Link, useMatches } from "@tanstack/react-router";
import { Clock3, FilterX } from "lucide-react";
import { type ReactNode, useId } from "react";
import { type Result, staleSince } from "../api/answers/useAnswer";
import { About, namesIn } from "../charts/incidents";
import { clock } from "../lib/format";
import { heldOf } from "../search/view";
import { LacksData } from "./Delta";
import { Receipt } from "./Receipt";
import { isPartial, toldBy } from "./receiptText";

interface PanelProps {
  title: string;
  hint?: string;
  figure?: ReactNode;
  actions?: ReactNode;
  /** All answers that the panel uses; the receipt under the panel covers them all. */
  answers?: Result[];
  /** What the panel queries, if there are no answers to take that from. */
  asks?: string | undefined;
  /** Set when content that has no answer of its own is stale. */
  staleSinceMs?: number | null;
  /** Page filters that do not apply to this panel. */
  withoutFilters?: string[];
  tz: string;
  /**
   * The metric that the title links to, if no answer names one; empty links to the list of metrics.
   */
  metric?: string;
  children: ReactNode;
}

export function Panel(props: PanelProps) {
  const {
    title,
    hint,
    figure,
    actions,
    answers = [],
    asks,
    staleSinceMs = staleSince(...answers),
    withoutFilters = [],
    tz,
    metric = answers[0] && metricIn(answers[0].asked),
    children,
  } = props;
  const heading = useId();
  // A changed query is loading; the panel still shows the previous answer.
  const isBusy = answers.some((a) => a.isPlaceholderData);
  return (
    <section
      aria-labelledby={heading}
      className="relative flex min-w-0 flex-col rounded-xl border border-line bg-surface p-4"
    >
      <header className="mb-3 flex items-start gap-3">
        <div className="min-w-0 flex-1">
          <h2 id={heading} className="truncate font-medium text-ink">
            <Title text={title} metric={metric} />
          </h2>
          {hint ? <p className="truncate text-xs text-muted">{hint}</p> : null}
        </div>
        <div className="flex shrink-0 items-center gap-2">{actions}</div>
      </header>
      <LacksData.Provider value={isPartial(toldBy(answers))}>
        {figure ? <div className="mb-2">{figure}</div> : null}
        <div
          aria-busy={isBusy}
          className={`min-h-0 flex-1 transition-opacity ${isBusy ? "opacity-60" : ""}`}
        >
          <About.Provider value={asks ? [asks] : answers.flatMap(({ asked }) => namesIn(asked))}>
            {children}
          </About.Provider>
        </div>
      </LacksData.Provider>
      <Honesty
        title={title}
        answers={answers}
        staleSinceMs={staleSinceMs}
        withoutFilters={withoutFilters}
        tz={tz}
      />
    </section>
  );
}

/**
 * Returns the metric that a query is about: the event name that it filters on, or a formula's first
 * metric; empty for all events.
 */
export function metricIn({ metric, formula, filters = [] }: MetricQuery): string {
  if (formula) {
    const [, quoted, plain] =
      /"((?:[^"\\]|\\.)+)"|([\p{L}_][\p{L}\p{N}_.]*)(?![\p{L}\p{N}_.]|\s*\()/u.exec(formula) ?? [];
    return quoted?.replace(/\\(.)/g, "$1") ?? plain ?? "";
  }
  if (metric !== "*") return metric;
  const named = filters
    .map(conditionOf)
    .find(({ dimension, isNot }) => dimension === "event" && !isNot);
  return (named?.how === "is" && named.values[0]) || "";
}

/** Leads to what the metric means, whose it is and who else uses it. */
function Title({ text, metric }: { text: string; metric: string | undefined }) {
  // Visitors with a shared link cannot open other pages.
  const isShared = useMatches({
    select: (matches) => matches.some((match) => match.staticData.isBare),
  });
  if (metric === undefined || isShared) return text;
  return (
    <Link
      to="/catalogue"
      hash={metric}
      search={(view) => heldOf(view) as never}
      title={metric ? `What ${metric} means` : "What metrics mean"}
      className="hover:underline"
    >
      {text}
    </Link>
  );
}

/**
 * The data quality line under every panel. Problems are also announced to screen readers as they
 * begin.
 */
function Honesty(props: {
  title: string;
  answers: Result[];
  staleSinceMs: number | null;
  withoutFilters: string[];
  tz: string;
}) {
  const { title, answers, staleSinceMs, withoutFilters, tz } = props;
  // Show no receipt until all answers have loaded.
  const isLoading = answers.some(({ data, isError }) => !data && !isError);
  const told = isLoading ? [] : toldBy(answers);
  const stale = staleSinceMs === null ? null : `Stale since ${clock(staleSinceMs, tz)}`;
  const wrong = [...(stale ? [stale] : []), ...(isPartial(told) ? ["Some data is missing"] : [])];
  if (answers.length === 0 && !stale && withoutFilters.length === 0) return null;
  return (
    <footer className="mt-2 flex min-h-4 flex-wrap gap-x-4 gap-y-1 text-xs">
      {told.length ? (
        <Receipt
          told={told}
          staleSinceMs={staleSinceMs}
          isLive={answers.every((a) => a.isLive)}
          title={title}
          tz={tz}
        />
      ) : stale ? (
        <Note icon={<Clock3 size={13} />} text={stale} />
      ) : null}
      {withoutFilters.map((filter) => (
        <Note key={filter} icon={<FilterX size={13} />} text={`Not filtered by ${filter}`} />
      ))}
      <span role="status" className="sr-only">
        {told.length ? wrong.join(". ") : ""}
      </span>
    </footer>
  );
}

function Note({ icon, text }: { icon: ReactNode; text: string }) {
  return (
    <span className="inline-flex items-center gap-1 text-warn">
      <span aria-hidden>{icon}</span>
      {text}
    </span>
  );
}
