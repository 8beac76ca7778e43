import { conditionOf, filterFor, queryString, type Row } from "@tallymesh/react";
import { useQuery } from "@tanstack/react-query";
import { useNavigate, useSearch } from "@tanstack/react-router";
import { Download, Image, Terminal } from "lucide-react";
import { lazy, type ReactNode, Suspense, useCallback, useRef, useState } from "react";
import { canCombine } from "../../api/answers/completeness";
import type { Result } from "../../api/answers/useAnswer";
import { useAnswer } from "../../api/answers/useAnswer";
import { curl } from "../../api/client/session";
import type { Asked } from "../../api/dashboards";
import { saidQuery } from "../../api/events/properties";
import { allMetrics } from "../../api/metrics/metrics";
import { openFrom, readFrom, widthOf } from "../../charts/axis";
import { Chart } from "../../charts/Chart";
import type { Series } from "../../charts/model";
import { FileLink } from "../../components/FileLink";
import { moment, number, short, withUnit } from "../../lib/format";
import { cellOf, download, sheet } from "../../lib/sheet";
import { timesOf } from "../../panels/columns";
import { Panel } from "../../panels/Panel";
import { isPartial, toldBy } from "../../panels/receiptText";
import {
  DataMissing,
  Failed,
  isBlank,
  NoEventsYet,
  NothingMatches,
  NothingThen,
  Skeleton,
} from "../../panels/states";
import { usePanel } from "../../panels/usePanel";
import { useView } from "../../search/useView";
import { comparedWith, endsNow, STEP_MS, stepName } from "../../search/view";
import { AlertMe } from "../alerts/AlertMe";
import { narrowedBy } from "../alerts/panelQuestion";
import {
  noteOn,
  sourcesOf,
  sourcesOfOther,
  sourcesOfSeries,
} from "../boards/panels/events/sources";
import { useEventsBehind } from "../boards/panels/events/useEventsBehind";
import { Breakdown } from "./Breakdown";
import { Events } from "./Events";
import { GroupTable } from "./GroupTable";
import { KeepAsMetric } from "./KeepAsMetric";
import { QuestionForm } from "./QuestionForm";

import {
  aggregatesOf,
  allGroupsQuery,
  allSeriesQuery,
  dimensionsOf,
  filtersOf,
  groupKey,
  groupSeries,
  groupsQuery,
  isEmpty,
  isOverTime,
  isSum,
  keptAs,
  metricOf,
  pictureOf,
  type Question,
  restOf,
  seriesQuery,
  stepOf,
  titleOf,
  topOf,
  totalQuery,
  totalSeries,
  valuesOf,
  wholeQuery,
} from "./question";

const NOTHING_SAID = { names: [], numbers: [] };

const AddToBoard = lazy(() => import("../boards/AddToBoard"));

export function Explore() {
  const question = useSearch({ strict: false }) as Question;
  const navigate = useNavigate();
  const { tz, set: setView } = useView();
  const set = useCallback(
    (change: Partial<{ [K in keyof Question]: Question[K] | undefined }>) =>
      navigate({
        to: ".",
        search: (old: object) => ({ ...old, ...change }) as never,
        // A person's events are at the top of the page.
        resetScroll: Boolean(change.user),
      }),
    [navigate],
  );
  const metrics = useQuery({
    queryKey: ["catalogue"],
    queryFn: ({ signal }) => allMetrics(signal),
    refetchInterval: 30_000,
  });
  const known = metrics.data?.metrics ?? [];
  const name = metricOf(question);
  const metric = known.find((m) => m.name === name);
  // Any event property can be queried without being defined. If raw events are not kept, there are
  // none to offer.
  const said = useQuery({ ...saidQuery(name, question, tz), refetchInterval: 60_000 });
  const groups = question.group ?? [];
  const offered = dimensionsOf(metric?.dimensions, said.data?.names);
  const typed = groups.filter((group) => !offered.some(({ value }) => value === group));
  const dimensions = [...offered, ...typed.map((value) => ({ value }))];
  const overTime = isOverTime(question);
  const title = titleOf(question);
  const unit = question.formula === undefined ? undefined : question.unit;
  // A formula has to be written first.
  const isAsked = question.formula !== "";
  const isGrouped = groups.length > 0;

  const ranked = useAnswer(groupsQuery(question, tz), { enabled: isAsked && !overTime });
  const total = useAnswer(totalQuery(question, tz), { enabled: isAsked && overTime });
  const parts = useAnswer(seriesQuery(question, tz), { enabled: isAsked && overTime && isGrouped });
  const results = overTime ? (isGrouped ? [total, parts] : [total]) : [ranked];
  const isBreakdown = pictureOf(question) === "breakdown";
  const whole = useAnswer(wholeQuery(question, tz), {
    enabled: isAsked && !overTime && isGrouped && isSum(question),
  });
  const rounded = (overTime ? total : ranked).data?.receipt;
  const aggregate = aggregatesOf(question)[0] ?? "count";
  // Do not combine the two answers while one of them still belongs to the previous query.
  const isChanging = ranked.isPlaceholderData || whole.isPlaceholderData;
  const restAfter = (rows: Row[]) =>
    isChanging ? null : isSum(question) ? restOf(rows, ranked.data, whole.data, aggregate) : null;
  const drawn = useRef<HTMLDivElement>(null);

  const behind = useEventsBehind(usePanel());
  const asked: Asked = {
    metric: name,
    agg: question.agg,
    formula: question.formula,
    name: question.name,
    filter: question.only,
    running: question.running,
  };
  const narrowedTo = (group: Row["group"]) => {
    const filters = Object.entries(group ?? {}).map(([dimension, value]) =>
      filterFor(dimension, value),
    );
    return { filter: [...new Set([...(question.filter ?? []), ...filters])] };
  };
  // A click on a row narrows the page to it, and shows its events. A formula has several kinds,
  // which only the dialog can offer.
  const pick = (group: Row["group"]) => {
    set({ ...narrowedTo(group), events: question.formula ? undefined : true });
    if (question.formula)
      behind.open?.(sourcesOf("row", asked, ranked.data?.data[0], group), {
        read: ranked.data?.receipt,
      });
  };
  const pickedGroup = Object.fromEntries(
    filtersOf(question)
      .map(conditionOf)
      .filter(({ isNot }) => !isNot)
      .map(({ dimension, values }) => [dimension, values[0] ?? null]),
  );
  const openOther = (drawn: Row[]) =>
    behind.open?.(sourcesOfOther(asked, drawn), { read: ranked.data?.receipt });

  const groupOf = (key: string) =>
    isGrouped
      ? parts.data?.data.find((row) => !row.rest && groupKey(row.group) === key)?.group
      : undefined;
  const times = timesOf(total.data);
  const stepMs = widthOf(times, total.data?.receipt, STEP_MS[stepOf(question)]);

  const inShort = question.formula ?? `${aggregatesOf(question).join(", ")} of ${name}`;
  const failed = results.find((r) => r.isError && !r.data);
  const print = (value: number | null) => withUnit(number(value), unit);
  let body: ReactNode;
  let drawnSeries: Series[] | null = null;
  if (!isAsked) {
    body = (
      <p className="py-16 text-center text-muted">
        Write a formula, such as signup_completed / signup_started.
      </p>
    );
  } else if (failed) {
    body = (
      <Failed
        error={failed.error}
        onRetry={() => void Promise.all(results.map((r) => r.refetch()))}
      />
    );
  } else if (results.some((r) => !r.data)) {
    body = <Skeleton height="h-80" />;
  } else if (overTime && total.data) {
    const isNone = isEmpty(question, total.data.data);
    const shown =
      isGrouped && parts.data?.data.length && !parts.isPlaceholderData
        ? groupSeries(question, parts.data, total.data)
        : totalSeries(question, total.data);
    if (isGrouped) drawnSeries = shown.series;
    body = isNone ? (
      <Nothing
        hasFilters={filtersOf(question).length > 0}
        event={name}
        results={results}
        onLater={() => setView({ range: "24h", from: undefined, to: undefined })}
        onClear={() => set({ filter: undefined, only: undefined })}
      />
    ) : (
      <Chart
        summary={`${inShort} per ${stepName(stepMs)}${isGrouped ? ` by ${groups.join(", ")}` : ""}`}
        {...(unit
          ? { format: print, axes: { left: (value) => withUnit(short(value), unit) } }
          : {})}
        times={shown.times}
        series={shown.series}
        tz={tz}
        height={360}
        stepMs={stepMs}
        openFromMs={openFrom(shown.times, stepMs, total.data.receipt.to, endsNow(question))}
        readFromMs={readFrom(total.data.receipt)}
        isPartial={isPartial(toldBy(results))}
        {...behind.ofChart(
          sourcesOfSeries(asked, shown.series, total.data, parts.data),
          stepMs,
          total.data,
        )}
        pickSeries={(series) => {
          const group = groupOf(series.key);
          return group && (() => set(narrowedTo(group)));
        }}
      />
    );
  } else {
    const rows = ranked.data?.data ?? [];
    const isNone = isEmpty(question, rows);
    body = isNone ? (
      <Nothing
        hasFilters={filtersOf(question).length > 0}
        event={name}
        results={results}
        onLater={() => setView({ range: "24h", from: undefined, to: undefined })}
        onClear={() => set({ filter: undefined, only: undefined })}
      />
    ) : isBreakdown ? (
      <Breakdown
        rows={rows}
        top={topOf(question)}
        rest={isSum(question) ? restAfter(rows.slice(0, topOf(question))) : undefined}
        total={
          isChanging || !isGrouped || !canCombine(ranked.data, whole.data)
            ? null
            : (whole.data?.data[0]?.values[aggregate] ?? null)
        }
        aggregate={aggregate}
        unit={unit}
        summary={`${inShort}${isGrouped ? ` by ${groups.join(", ")}` : ""}, in order`}
        isCut={Boolean(ranked.data?.cursor)}
        onPick={pick}
        onOtherEvents={openOther}
      />
    ) : (
      <GroupTable
        rows={rows}
        dimensions={groups}
        values={valuesOf(question, rows)}
        summary={`${inShort}${isGrouped ? ` by ${groups.join(", ")}` : ""}`}
        unit={unit}
        comparedWith={comparedWith(question.compare)}
        isCut={Boolean(ranked.data?.cursor)}
        rest={restAfter(rows)}
        onPick={pick}
      />
    );
  }

  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Explore</h1>
      {question.user ? <Events question={question} tz={tz} onChange={set} /> : null}
      <QuestionForm
        question={question}
        metrics={known}
        dimensions={dimensions}
        said={said.data ?? NOTHING_SAID}
        tz={tz}
        onChange={set}
      />
      <Panel
        title={title}
        hint={
          question.formula ??
          metric?.description?.replaceAll("`", "") ??
          `${aggregatesOf(question).join(", ")}${isGrouped ? ` by ${groups.join(", ")}` : ""}`
        }
        answers={
          isAsked ? [...results, ...(!overTime && isGrouped && isSum(question) ? [whole] : [])] : []
        }
        tz={tz}
        actions={
          <Actions
            alertMe={
              <AlertMe
                title={title}
                question={{
                  ...(question.formula
                    ? { formula: question.formula, name: question.name }
                    : { metric: name }),
                  agg: question.formula ? undefined : question.agg?.[0],
                  filters: narrowedBy(question),
                }}
              />
            }
            query={queryString(
              overTime
                ? isGrouped
                  ? seriesQuery(question, tz)
                  : totalQuery(question, tz)
                : groupsQuery(question, tz),
            )}
            whole={queryString(
              overTime
                ? isGrouped
                  ? allSeriesQuery(question, tz)
                  : totalQuery(question, tz)
                : allGroupsQuery(question, tz),
            )}
            totals={overTime && isGrouped ? queryString(allGroupsQuery(question, tz)) : null}
            makeSheet={
              drawnSeries &&
              (() =>
                sheet(
                  ["time", ...(drawnSeries ?? []).map((s) => s.label)],
                  times.map((time, i) => [
                    cellOf(time, tz, stepMs),
                    ...(drawnSeries ?? []).map((s) => s.values[i] ?? null),
                  ]),
                ))
            }
            drawn={drawn}
            name={title}
          />
        }
      >
        <div ref={drawn}>{body}</div>
        <KeepAsMetric
          answers={results}
          query={(!overTime ? groupsQuery : isGrouped ? seriesQuery : totalQuery)(question, tz)}
          onKept={(metric) => set(keptAs(question, metric))}
        />
        {rounded?.rounded ? (
          <p className="mt-2 text-xs text-warn" data-testid="rounded">
            This is for {moment(Date.parse(rounded.from), tz)} to{" "}
            {moment(Date.parse(rounded.to), tz)}: finer windows are not kept that long
          </p>
        ) : null}
      </Panel>
      {behind.dialog}
      {question.events && !question.user ? (
        <Events
          {...(question.formula
            ? { what: `${name === "*" ? "Every event" : name}, regardless of the formula` }
            : {})}
          note={question.formula ? undefined : noteOn(asked, pickedGroup)}
          question={question}
          counted={isAsked && !overTime && !question.user ? ranked : undefined}
          tz={tz}
          onChange={set}
        />
      ) : null}
    </div>
  );
}

interface NothingProps {
  hasFilters: boolean;
  event: string;
  results: Result[];
  onClear: () => void;
  onLater: () => void;
}

function Nothing({ hasFilters, event, results, onClear, onLater }: NothingProps) {
  if (isPartial(toldBy(results))) return <DataMissing told={toldBy(results)} />;
  if (hasFilters) return <NothingMatches onClear={onClear} />;
  if (!isBlank(results.map(({ data }) => data))) return <NothingThen onLater={onLater} />;
  return <NoEventsYet event={event === "*" ? "page_view" : event} />;
}

function Actions({
  alertMe,
  query,
  whole,
  totals,
  makeSheet,
  drawn,
  name,
}: {
  alertMe: ReactNode;
  query: string;
  /** The same query, but with every group. */
  whole: string;
  /** Each group over the whole range, where the chart has steps. */
  totals: string | null;
  /** Builds a table of what is drawn, if no query returns it: the top groups and the remainder. */
  makeSheet: (() => string) | null;
  drawn: React.RefObject<HTMLDivElement | null>;
  name: string;
}) {
  const [copied, setCopied] = useState(false);
  const fileName = name.replace(/[^\w-]+/g, "_");
  const button =
    "inline-flex items-center gap-1.5 rounded-md border border-line px-2 py-1 text-xs hover:bg-raised";
  const picture = async () => {
    if (!drawn.current) return;
    const { toPng } = await import("html-to-image");
    const background = getComputedStyle(document.documentElement).getPropertyValue("--surface");
    const link = document.createElement("a");
    link.href = await toPng(drawn.current, { backgroundColor: background, pixelRatio: 2 });
    link.download = `${fileName}.png`;
    link.click();
  };
  return (
    <>
      {alertMe}
      <Suspense>
        <AddToBoard className={button} />
      </Suspense>
      {totals ? (
        <FileLink
          className={button}
          href={`/v1/query?${totals}&format=sheet`}
          file={`${fileName}.csv`}
          download={`${fileName}.csv`}
        >
          <Download size={13} aria-hidden /> CSV of totals
        </FileLink>
      ) : null}
      <FileLink
        className={button}
        href={`/v1/query?${whole}&format=sheet`}
        file={`${fileName}.csv`}
        download={`${fileName}.csv`}
        onClick={(event) => {
          if (!makeSheet) return;
          event.preventDefault();
          download(`${fileName}.csv`, makeSheet());
        }}
      >
        <Download size={13} aria-hidden /> {totals ? "CSV by time" : "CSV"}
      </FileLink>
      <button type="button" className={button} onClick={() => void picture()}>
        <Image size={13} aria-hidden /> PNG
      </button>
      <button
        type="button"
        className={button}
        onClick={() =>
          navigator.clipboard
            ?.writeText(`${curl()} '${window.location.origin}/v1/query?${query}'`)
            .then(() => setCopied(true))
        }
      >
        <Terminal size={13} aria-hidden /> {copied ? "Copied" : "curl"}
      </button>
    </>
  );
}
