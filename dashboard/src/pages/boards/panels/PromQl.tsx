import { fetchJson, Problem } from "@tallymesh/react";
import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { z } from "zod";
import { authorization } from "../../../api/client/session";
import type { BoardPanel } from "../../../api/dashboards";
import { Chart } from "../../../charts/Chart";
import { SERIES_COLORS, type Series } from "../../../charts/model";
import { number } from "../../../lib/format";
import { Panel } from "../../../panels/Panel";
import { Failed, Skeleton } from "../../../panels/states";
import { usePanel } from "../../../panels/usePanel";
import { STEP_MS, spanOf, stepFor, zoomOf } from "../../../search/view";
import { titleOf } from "../questions";

const POLL_MS = 15_000;
/** Maximum number of lines drawn; an expression may return thousands. */
const SERIES_MAX = 12;

const matrixSchema = z.object({
  warnings: z.array(z.string()).optional(),
  data: z.object({
    result: z.array(
      z.object({
        metric: z.record(z.string(), z.string()),
        values: z.array(z.tuple([z.number(), z.string()])),
      }),
    ),
  }),
});
type Matrix = z.infer<typeof matrixSchema>;

async function ask(
  query: string,
  fromMs: number,
  toMs: number,
  stepMs: number,
  signal: AbortSignal,
): Promise<Matrix> {
  const asked = {
    query,
    start: String(fromMs / 1_000),
    end: String(toMs / 1_000),
    step: String(stepMs / 1_000),
  };
  const address = `/prometheus/api/v1/query_range?${new URLSearchParams(asked)}`;
  const { response, body } = await fetchJson(address, { signal, headers: authorization() });
  if (response.ok) return matrixSchema.parse(body);
  const said = z.object({ error: z.string() }).safeParse(body);
  const detail = said.success ? said.data.error : response.statusText;
  throw new Problem({
    title: "This expression has no answer",
    status: response.status,
    code: "promql",
    detail,
  });
}

/** Words of the language that look like names of metrics. */
const WORDS = new Set(["and", "or", "unless", "bool", "offset", "atan2", "inf", "nan"]);

/** The first metric that an expression names. */
export function metricOf(expression: string): string {
  const plain = expression
    .replace(/"(?:[^"\\]|\\.)*"/g, "")
    .replace(/\b(by|without|on|ignoring|group_left|group_right)\s*\([^)]*\)/g, " ")
    .replace(/\{[^}]*\}|\[[^\]]*\]/g, " ");
  const names = plain.match(/\b[A-Za-z_:][\w:]*(?![\w:]*\s*\()/g) ?? [];
  return names.find((name) => !WORDS.has(name.toLowerCase())) ?? "";
}

const labelOf = (labels: Record<string, string>): string => {
  const { __name__: name = "", ...others } = labels;
  const values = Object.values(others);
  return values.length ? values.join(" · ") : name || "Value";
};

/**
 * Converts a result to series. Each point holds the count of the preceding step, so it is moved to
 * the start of that step.
 */
export function seriesOf({ data }: Matrix, stepMs: number): { times: number[]; series: Series[] } {
  const shown = data.result.slice(0, SERIES_MAX);
  const times = [
    ...new Set(shown.flatMap(({ values }) => values.map(([s]) => s * 1_000 - stepMs))),
  ].sort((a, b) => a - b);
  const series = shown.map(({ metric, values }, i): Series => {
    const known = new Map(values.map(([s, text]) => [s * 1_000 - stepMs, Number(text)]));
    const finite = (value: number | undefined) =>
      value === undefined || !Number.isFinite(value) ? null : value;
    const color = SERIES_COLORS[i % SERIES_COLORS.length] ?? "";
    return {
      key: `${i}`,
      label: labelOf(metric),
      values: times.map((time) => finite(known.get(time))),
      color,
      kind: "line",
    };
  });
  return { times, series };
}

export default function PromQl({
  panel: shown,
  actions,
}: {
  panel: BoardPanel;
  actions?: ReactNode;
}) {
  const panel = usePanel();
  const { view, tz } = panel;
  const stepMs = STEP_MS[stepFor(view)] ?? 60_000;
  const answer = useQuery({
    queryKey: ["promql", shown.promql, view.from, view.to, view.range, view.week, tz, stepMs],
    queryFn: ({ signal }) => {
      const span = spanOf(view, tz);
      const toMs = Math.floor(Math.min(span.toMs, Date.now()) / stepMs) * stepMs;
      const firstMs = Math.floor(span.fromMs / stepMs) * stepMs + stepMs;
      return ask(shown.promql ?? "", Math.min(firstMs, toMs), toMs, stepMs, signal);
    },
    refetchInterval: POLL_MS,
    enabled: Boolean(shown.promql?.trim()),
    placeholderData: (old) => old,
  });
  const { times, series } = answer.data ? seriesOf(answer.data, stepMs) : { times: [], series: [] };
  const cut = (answer.data?.data.result.length ?? 0) - SERIES_MAX;
  return (
    <Panel
      title={titleOf(shown)}
      hint={[shown.title && shown.promql, cut > 0 && `${cut} more lines are not drawn`]
        .filter(Boolean)
        .join("; ")}
      asks={shown.promql}
      staleSinceMs={answer.isError && answer.data ? answer.dataUpdatedAt : null}
      withoutFilters={panel.filters}
      tz={tz}
      metric={metricOf(shown.promql ?? "")}
      actions={actions}
      figure={answer.data?.warnings?.map((warning) => (
        <p key={warning} role="note" className="text-xs break-words text-warn">
          {warning.replaceAll("`", "")}
        </p>
      ))}
    >
      {answer.isError && !answer.data ? (
        <Failed error={answer.error} onRetry={() => void answer.refetch()} />
      ) : !shown.promql?.trim() ? (
        <p className="py-10 text-center text-muted">It has no expression yet.</p>
      ) : !answer.data ? (
        <Skeleton height="h-full" />
      ) : series.length === 0 ? (
        <p className="py-10 text-center text-muted">There are no values for this time.</p>
      ) : (
        <Chart
          summary={titleOf(shown)}
          times={times}
          series={series}
          tz={tz}
          stepMs={stepMs}
          format={(value) => number(value)}
          onPick={(time) => panel.set(zoomOf(time, stepMs, tz))}
        />
      )}
    </Panel>
  );
}
