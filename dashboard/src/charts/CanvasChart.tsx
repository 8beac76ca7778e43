import { useEffect, useMemo, useRef, useState } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { moment, number, percent, short, tick } from "../lib/format";
import { useTheme } from "../shell/theme";
import { closedValues, lonePoints, stepOf, ticksOf } from "./axis";
import { marksAt } from "./incidents";
import { barSlot, type ChartProps, clicked } from "./model";
import { notesAt } from "./notes";

const role = (name: string) =>
  getComputedStyle(document.documentElement).getPropertyValue(name).trim();

/** Resolves `var(--x)` to a colour that the canvas can use. */
const resolve = (color: string) => (color.startsWith("var(") ? role(color.slice(4, -1)) : color);

/** Room needed for the tooltip, in pixels; with less, it moves to the other side of the pointer. */
const HOVER_WIDTH = 190;
/** Room for a label of the time axis, in pixels. */
const TICK_WIDTH = 80;

interface Hover {
  at: number;
  left: number;
  width: number;
}

/** A chart for many points, drawn on a canvas that is reused while only the data changes. */
export default function CanvasChart(props: ChartProps) {
  const { times, series, tz, isPartial } = props;
  const theme = useTheme();
  const host = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot | null>(null);
  const latest = useRef(props);
  latest.current = props;
  const [hover, setHover] = useState<Hover | null>(null);
  const looks = JSON.stringify([
    series.map((s) => [s.key, s.color, s.kind, s.axis, s.isFaint, s.isNoise]),
    tz,
    isPartial,
    theme,
  ]);

  const data = useMemo((): uPlot.AlignedData => {
    const half = stepOf(times, props.stepMs) / 2;
    return [
      times.map((t) => (t + half) / 1_000),
      ...series.map((s) => closedValues(s, times, props.openFromMs)),
    ];
  }, [times, series, props.stepMs, props.openFromMs]);
  const shown = useRef(data);
  shown.current = data;

  // biome-ignore lint/correctness/useExhaustiveDependencies: made anew only when it looks different
  useEffect(() => {
    const element = host.current;
    if (!element) return;
    const made = new uPlot(optionsOf(latest, element, setHover), shown.current, element);
    plot.current = made;
    const observer = new ResizeObserver(() =>
      made.setSize({ width: element.clientWidth, height: element.clientHeight }),
    );
    observer.observe(element);
    return () => {
      observer.disconnect();
      plot.current = null;
      made.destroy();
    };
  }, [looks]);
  // biome-ignore lint/correctness/useExhaustiveDependencies: notes are drawn with the data
  useEffect(
    () => plot.current?.setData(data),
    [data, JSON.stringify([props.notes, props.incidents])],
  );

  const start = hover ? times[hover.at] : undefined;
  const side =
    hover && hover.left > hover.width - HOVER_WIDTH
      ? { right: hover.width - hover.left + 12 }
      : null;
  return (
    <div
      ref={host}
      className={`relative h-full w-full ${props.onPick ? "cursor-pointer" : ""}`}
      data-testid="canvas"
    >
      {hover && start !== undefined ? (
        <div
          className="pointer-events-none absolute top-2 z-10 rounded-lg border border-line bg-surface px-3 py-2 text-xs shadow-lg"
          style={side ?? { left: hover.left + 12 }}
        >
          <p className="mb-1 text-muted">
            {moment(start, tz)}
            {props.openFromMs && start >= props.openFromMs ? ", not over yet" : ""}
          </p>
          {notesAt(props.notes, start, stepOf(times, props.stepMs)).map((note) => (
            <p key={note.id} className="mb-1 max-w-64">
              ⚑ {note.text}
            </p>
          ))}
          {marksAt(props.incidents, start, stepOf(times, props.stepMs)).map(
            ({ id, rule, says }) => (
              <p key={id} className="mb-1 max-w-64 text-bad">
                {says || rule}
              </p>
            ),
          )}
          {series.map((s) => (
            <p key={s.key} className="tabular flex items-center gap-2">
              <span
                className="size-2 rounded-full"
                style={{ background: s.color, opacity: s.isFaint || s.isNoise ? 0.5 : 1 }}
              />
              <span className="max-w-40 flex-1 truncate">{s.label}</span>
              <span className="font-medium">
                {(props.format ?? number)(s.values[hover.at] ?? null, s)}
              </span>
            </p>
          ))}
        </div>
      ) : null}
    </div>
  );
}

function optionsOf(
  latest: { current: ChartProps },
  element: HTMLElement,
  setHover: (hover: Hover | null) => void,
): uPlot.Options {
  const { series, tz, isPartial, axes } = latest.current;
  const hasRight = series.some((s) => s.axis === "right");
  const axis = { stroke: role("--muted"), ticks: { show: false }, font: "11px sans-serif" };
  const grid = { stroke: role("--line"), width: 1 };
  const spanMs = () => (latest.current.times.at(-1) ?? 0) - (latest.current.times[0] ?? 0);
  const left = axes?.left ?? short;
  const right = axes?.right ?? ((value: number) => percent(value, 0));
  /** Keep thresholds visible even if no value reaches them. */
  const highest = (max: number) =>
    Math.max(max, ...(latest.current.lines ?? []).map((l) => l.value));
  return {
    width: element.clientWidth,
    height: element.clientHeight,
    legend: { show: false },
    cursor: { points: { size: 6 }, drag: { x: false, y: false } },
    scales: {
      x: {
        range: () => {
          const { times, stepMs } = latest.current;
          const first = times[0] ?? 0;
          return [first / 1_000, ((times.at(-1) ?? first) + stepOf(times, stepMs)) / 1_000];
        },
      },
      y: { range: (_, min, max) => [Math.min(0, min ?? 0), highest(max ?? 0) * 1.05 || 1] },
      right: { range: (_, min, max) => [Math.min(0, min ?? 0), Math.max(1, max ?? 0)] },
    },
    axes: [
      {
        ...axis,
        grid: { show: false },
        size: 26,
        // uPlot's own ticks follow the browser's time zone, and repeat dates.
        splits: ({ width }) =>
          ticksOf(latest.current.times, tz, Math.min(8, width / TICK_WIDTH)).map((t) => t / 1_000),
        values: (_, at) => at.map((s) => tick(s * 1_000, tz, spanMs())),
      },
      { ...axis, grid, size: 52, values: (_, at) => at.map(left) },
      ...(hasRight
        ? [
            {
              ...axis,
              grid: { show: false },
              scale: "right",
              side: 1 as const,
              size: 52,
              values: (_: uPlot, at: number[]) => at.map(right),
            },
          ]
        : []),
    ],
    series: [
      {},
      ...series.map((s, index): uPlot.Series => {
        const color = resolve(s.color);
        const bars = s.kind === "bar" && uPlot.paths.bars?.(barsOf(latest, index));
        return {
          label: s.label,
          scale: s.axis === "right" ? "right" : "y",
          stroke: color,
          width: bars ? 0 : s.isNoise ? 0.75 : s.isFaint ? 1 : 2,
          ...(s.isNoise ? { alpha: 0.45 } : {}),
          ...(bars ? { paths: bars, fill: color, alpha: s.isFaint || isPartial ? 0.4 : 0.9 } : {}),
          ...(!bars && !s.isNoise && (s.isFaint || isPartial) ? { dash: [5, 4] } : {}),
          points: {
            show: false,
            size: 4,
            fill: color,
            filter: (plot, i) => (bars || s.isNoise ? null : lonePoints(plot.data[i] ?? [])),
          },
        };
      }),
    ],
    hooks: {
      drawClear: [
        (plot) => shadeOpenStep(plot, latest.current),
        (plot) => shadeIncidents(plot, latest.current),
      ],
      draw: [(plot) => drawLines(plot, latest.current), (plot) => drawNotes(plot, latest.current)],
      setCursor: [
        (plot) => {
          const { idx, left: x } = plot.cursor;
          const isOver = idx !== null && idx !== undefined && x !== undefined && x >= 0;
          setHover(
            isOver ? { at: idx, left: x + plot.over.offsetLeft, width: element.clientWidth } : null,
          );
        },
      ],
      ready: [
        (plot) => {
          plot.over.addEventListener("click", () => pick(plot, latest.current));
        },
      ],
    },
  };
}

function barsOf(latest: { current: ChartProps }, index: number): uPlot.Series.BarsPathBuilderOpts {
  const { left, width } = barSlot(latest.current.series, index);
  const stepMs = () => stepOf(latest.current.times, latest.current.stepMs);
  return {
    size: [width, 36, 0.5],
    // Unit 1 is that of the axis: seconds.
    disp: {
      x0: { unit: 1, values: () => latest.current.times.map((t) => (t + left * stepMs()) / 1_000) },
      size: { unit: 1, values: () => [(width * stepMs()) / 1_000] },
    },
  };
}

function shadeOpenStep(plot: uPlot, { openFromMs }: ChartProps): void {
  if (!openFromMs) return;
  const { left, top, width, height } = plot.bbox;
  const from = Math.max(left, plot.valToPos(openFromMs / 1_000, "x", true));
  plot.ctx.save();
  plot.ctx.fillStyle = role("--raised");
  plot.ctx.fillRect(from, top, Math.max(0, left + width - from), height);
  plot.ctx.restore();
}

function shadeIncidents(plot: uPlot, { incidents = [] }: ChartProps): void {
  const { left, top, width, height } = plot.bbox;
  const inside = (ms: number) =>
    Math.min(Math.max(plot.valToPos(ms / 1_000, "x", true), left), left + width);
  for (const { fromMs, untilMs } of incidents) {
    const from = inside(fromMs);
    plot.ctx.save();
    plot.ctx.globalAlpha = 0.12;
    plot.ctx.fillStyle = role("--bad");
    plot.ctx.fillRect(
      from,
      top,
      (untilMs === null ? left + width : inside(untilMs)) - from,
      height,
    );
    plot.ctx.restore();
  }
}

function drawLines(plot: uPlot, { lines = [] }: ChartProps): void {
  const { left, width } = plot.bbox;
  const scale = window.devicePixelRatio || 1;
  for (const line of lines) {
    const y = plot.valToPos(line.value, line.axis === "right" ? "right" : "y", true);
    plot.ctx.save();
    plot.ctx.strokeStyle = resolve(line.color);
    plot.ctx.fillStyle = resolve(line.color);
    plot.ctx.lineWidth = scale;
    plot.ctx.setLineDash([6 * scale, 4 * scale]);
    plot.ctx.beginPath();
    plot.ctx.moveTo(left, y);
    plot.ctx.lineTo(left + width, y);
    plot.ctx.stroke();
    plot.ctx.font = `${11 * scale}px sans-serif`;
    plot.ctx.textAlign = "right";
    plot.ctx.textBaseline = "bottom";
    // Put the label above the line, on its own background, so that the chart does not obscure it.
    const wide = plot.ctx.measureText(line.label).width;
    const at = { x: left + width - 4 * scale, y: y - 3 * scale };
    plot.ctx.fillStyle = role("--surface");
    plot.ctx.fillRect(at.x - wide - 3 * scale, at.y - 12 * scale, wide + 6 * scale, 13 * scale);
    plot.ctx.fillStyle = resolve(line.color);
    plot.ctx.fillText(line.label, at.x, at.y);
    plot.ctx.restore();
  }
}

/** Draws the markers of notes, with their labels at the top. */
function drawNotes(plot: uPlot, { notes = [] }: ChartProps): void {
  const { left, top, width, height } = plot.bbox;
  const scale = window.devicePixelRatio || 1;
  const inside = (ms: number) =>
    Math.min(Math.max(plot.valToPos(ms / 1_000, "x", true), left), left + width);
  for (const note of notes) {
    const x = inside(note.atMs);
    plot.ctx.save();
    plot.ctx.strokeStyle = role("--muted");
    plot.ctx.fillStyle = role("--muted");
    plot.ctx.lineWidth = scale;
    if (note.untilMs !== null) {
      plot.ctx.globalAlpha = 0.12;
      plot.ctx.fillRect(x, top, inside(note.untilMs) - x, height);
      plot.ctx.globalAlpha = 1;
    }
    plot.ctx.setLineDash([2 * scale, 3 * scale]);
    plot.ctx.beginPath();
    plot.ctx.moveTo(x, top);
    plot.ctx.lineTo(x, top + height);
    plot.ctx.stroke();
    const isAtEnd = x > left + 0.8 * width;
    plot.ctx.font = `${10 * scale}px sans-serif`;
    plot.ctx.textAlign = isAtEnd ? "right" : "left";
    plot.ctx.textBaseline = "top";
    plot.ctx.fillText(note.name ?? "", x + (isAtEnd ? -4 : 4) * scale, top + 2 * scale);
    plot.ctx.restore();
  }
}

function pick(plot: uPlot, { times, series, stepMs, onPick }: ChartProps): void {
  const { idx, left = 0, top = 0 } = plot.cursor;
  const time = idx === null || idx === undefined ? undefined : times[idx];
  if (!onPick || time === undefined || idx === null || idx === undefined) return;
  const across = (plot.posToVal(left, "x") * 1_000 - time) / stepOf(times, stepMs);
  const meant = clicked(series, across, ({ values, axis }) => {
    const value = values[idx] ?? null;
    if (value === null) return Number.POSITIVE_INFINITY;
    return Math.abs(plot.valToPos(value, axis === "right" ? "right" : "y") - top);
  });
  if (meant) onPick(time, meant);
}
