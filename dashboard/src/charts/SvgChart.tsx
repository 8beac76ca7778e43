import { useRef } from "react";
import {
  Area,
  Bar,
  CartesianGrid,
  ComposedChart,
  Line,
  ReferenceArea,
  ReferenceLine,
  ResponsiveContainer,
  Tooltip,
  XAxis,
  YAxis,
} from "recharts";
import { moment, number, percent, short, tick } from "../lib/format";
import { closedValues, lonePoints, stepOf, ticksOf } from "./axis";
import { marksAt } from "./incidents";
import type { ChartProps, Series } from "./model";
import { notesAt } from "./notes";

/**
 * A step is drawn over its middle, so that bars and the shade of the open step lie within the axes.
 */
type Point = { middle: number; start: number } & Record<string, number | null>;

const TICK = { fill: "var(--muted)", fontSize: 11 };
/** A click this far above or below a point is meant for its line. */
const MISS_PX_MAX = 16;

export default function SvgChart(props: ChartProps) {
  const { times, series, tz, lines = [], isPartial, onPick } = props;
  const chart = useRef<HTMLDivElement>(null);
  const step = stepOf(times, props.stepMs);
  const first = times[0] ?? 0;
  const end = (times.at(-1) ?? 0) + step;
  const openFrom =
    props.openFromMs !== null && props.openFromMs !== undefined && props.openFromMs < end
      ? props.openFromMs
      : null;
  const drawn = series.map((s) => ({ ...s, values: closedValues(s, times, openFrom) }));
  const points = times.map((start, i) => {
    const point: Point = { start, middle: start + step / 2 };
    for (const s of drawn) point[s.key] = s.values[i] ?? null;
    return point;
  });
  const hasRight = series.some((s) => s.axis === "right") || lines.some((l) => l.axis === "right");
  const startOf = (point: unknown) => (point as { payload?: Point }).payload?.start;
  const pickable = (s: Series) => {
    const onClick = (point: unknown) => {
      const start = startOf(point);
      if (start !== undefined) onPick?.(start, s);
    };
    return onPick ? { onClick, cursor: "pointer" } : {};
  };
  const left = props.axes?.left ?? short;
  const right = props.axes?.right ?? ((v: number) => percent(v, 0));
  return (
    <ResponsiveContainer ref={chart} width="100%" height="100%">
      <ComposedChart
        data={points}
        // Leave room for the label above a line at the very top.
        margin={{ top: lines.length ? 18 : 8, right: hasRight ? 0 : 8, bottom: 0, left: 0 }}
        barGap={1}
        barCategoryGap="18%"
        accessibilityLayer={false}
        {...(onPick ? { className: "cursor-pointer" } : {})}
        // The point of a line is hard to hit, so a click anywhere above or below it counts.
        onClick={({ activeTooltipIndex }, event) => {
          const start = times[Number(activeTooltipIndex ?? Number.NaN)];
          const near = keyNear(chart.current, event.clientY);
          if (start !== undefined)
            props.onEvents?.(
              start,
              series.find((s) => s.key === near),
            );
        }}
      >
        <CartesianGrid yAxisId="left" vertical={false} stroke="var(--line)" />
        <XAxis
          dataKey="middle"
          type="number"
          scale="time"
          domain={[first, end]}
          allowDataOverflow
          ticks={ticksOf(times, tz)}
          tickFormatter={(ms: number) => tick(ms, tz, end - first)}
          tick={TICK}
          tickLine={false}
          stroke="var(--line)"
          interval="preserveStartEnd"
          minTickGap={24}
        />
        <YAxis
          yAxisId="left"
          width={46}
          domain={[(low: number) => Math.min(0, low), "auto"]}
          tickFormatter={left}
          tick={TICK}
          axisLine={false}
          tickLine={false}
          tickCount={5}
        />
        {hasRight ? (
          <YAxis
            yAxisId="right"
            orientation="right"
            width={46}
            domain={[0, 1]}
            tickFormatter={right}
            tick={TICK}
            axisLine={false}
            tickLine={false}
            tickCount={5}
          />
        ) : null}
        {openFrom === null ? null : (
          <ReferenceArea
            yAxisId="left"
            x1={Math.max(first, openFrom)}
            x2={end}
            fill="var(--raised)"
            fillOpacity={1}
            ifOverflow="hidden"
            zIndex={-50}
          />
        )}
        {(props.incidents ?? []).map(({ id, fromMs, untilMs }) => (
          <ReferenceArea
            key={id}
            yAxisId="left"
            x1={Math.max(first, fromMs)}
            x2={Math.min(end, untilMs ?? end)}
            fill="var(--bad)"
            fillOpacity={0.12}
            stroke="var(--bad)"
            strokeOpacity={0.5}
            strokeDasharray="3 3"
            ifOverflow="hidden"
            zIndex={-40}
          />
        ))}
        {(props.notes ?? []).flatMap((note) => {
          const at = Math.max(first, note.atMs);
          const until = Math.min(end, note.untilMs ?? at);
          const mark = (
            <ReferenceLine
              key={note.id}
              yAxisId="left"
              x={at}
              stroke="var(--muted)"
              strokeDasharray="2 3"
              label={{
                value: note.name ?? "",
                fill: "var(--muted)",
                fontSize: 10,
                position: at > first + 0.8 * (end - first) ? "insideTopRight" : "insideTopLeft",
              }}
            />
          );
          if (until <= at) return [mark];
          const area = {
            yAxisId: "left",
            x1: at,
            x2: until,
            fill: "var(--muted)",
            fillOpacity: 0.12,
          } as const;
          return [mark, <ReferenceArea key={`${note.id} while`} {...area} ifOverflow="hidden" />];
        })}
        <Tooltip
          isAnimationActive={false}
          cursor={{
            stroke: "var(--muted)",
            strokeDasharray: "3 3",
            fill: "var(--raised)",
            fillOpacity: 0.6,
          }}
          content={({ active, payload }) => {
            const start = payload?.length ? startOf(payload[0]) : undefined;
            const at = start === undefined ? -1 : times.indexOf(start);
            return active && start !== undefined ? (
              <div className="rounded-lg border border-line bg-surface px-3 py-2 text-xs shadow-lg">
                <p className="mb-1 text-muted">
                  {moment(start, tz)}
                  {openFrom !== null && start >= openFrom ? ", not over yet" : ""}
                </p>
                {notesAt(props.notes, start, step).map((note) => (
                  <p key={note.id} className="mb-1 max-w-64">
                    ⚑ {note.text}
                  </p>
                ))}
                {marksAt(props.incidents, start, step).map(({ id, rule, says }) => (
                  <p key={id} className="mb-1 max-w-64 text-bad">
                    {says || rule}
                  </p>
                ))}
                {series.map((s) => (
                  <p key={s.key} className="tabular flex items-center gap-2">
                    <span
                      className="size-2 rounded-full"
                      style={{ background: s.color, opacity: s.isFaint ? 0.5 : 1 }}
                    />
                    <span className="flex-1">{s.label}</span>
                    <span className="font-medium">
                      {(props.format ?? number)(s.values[at] ?? null, s)}
                    </span>
                  </p>
                ))}
              </div>
            ) : null;
          }}
        />
        {series.map((s) =>
          s.kind === "bar" ? (
            <Bar
              key={s.key}
              yAxisId={s.axis ?? "left"}
              dataKey={s.key}
              fill={s.color}
              fillOpacity={s.isFaint || isPartial ? 0.35 : 0.9}
              {...(isPartial ? { stroke: s.color, strokeDasharray: "4 3" } : {})}
              radius={[2, 2, 0, 0]}
              maxBarSize={36}
              isAnimationActive={false}
              {...pickable(s)}
            />
          ) : null,
        )}
        {drawn.map((s) => {
          if (s.kind !== "line") return null;
          const stroke = {
            yAxisId: s.axis ?? "left",
            dataKey: s.key,
            stroke: s.color,
            strokeWidth: s.isNoise ? 1 : s.isFaint ? 1.5 : 2,
            strokeOpacity: s.isNoise ? 0.45 : s.isFaint ? 0.7 : 1,
            dot: onlyPoint(s.values, s.color),
            activeDot: {
              r: 4,
              name: s.key,
              ...(onPick
                ? { onClick: (_: unknown, point: unknown) => pickable(s).onClick?.(point) }
                : {}),
            },
            connectNulls: false,
            isAnimationActive: false,
            ...(s.isFaint || isPartial ? { strokeDasharray: "5 4" } : {}),
          } as const;
          return series.length === 1 ? (
            <Area key={s.key} {...stroke} fill={s.color} fillOpacity={0.14} />
          ) : (
            <Line key={s.key} {...stroke} />
          );
        })}
        {lines.map((l) => (
          <ReferenceLine
            key={l.label}
            yAxisId={l.axis ?? "left"}
            y={l.value}
            stroke={l.color}
            strokeDasharray="6 4"
            ifOverflow="extendDomain"
            label={{ value: l.label, fill: l.color, fontSize: 11, position: "insideBottomRight" }}
          />
        ))}
      </ComposedChart>
    </ResponsiveContainer>
  );
}

/** Returns the key of the series whose highlighted point is nearest to a click, if any is near. */
function keyNear(chart: Element | null, clientY: number): string | null {
  let nearest = { key: null as string | null, px: MISS_PX_MAX };
  for (const dot of chart?.querySelectorAll(".recharts-active-dot circle") ?? []) {
    const { top, height } = dot.getBoundingClientRect();
    const px = Math.abs(top + height / 2 - clientY);
    if (px < nearest.px) nearest = { key: dot.getAttribute("name"), px };
  }
  return nearest.key;
}

/** Draws the points without a neighbour. */
function onlyPoint(values: (number | null)[], color: string) {
  const lone = new Set(lonePoints(values));
  if (lone.size === 0) return false;
  return ({ cx, cy, index }: { cx?: number; cy?: number; index?: number }) =>
    index !== undefined && cy !== undefined && lone.has(index) ? (
      <circle key={index} cx={cx} cy={cy} r={2.5} fill={color} />
    ) : (
      <g key={index} />
    );
}
