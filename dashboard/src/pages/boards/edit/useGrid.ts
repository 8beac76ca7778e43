import { type KeyboardEvent, type PointerEvent, useRef } from "react";
import type { BoardPanel } from "../../../api/dashboards";
import { COLUMNS } from "../layout";

/** The gap between panels in pixels, as in `styles.css`. */
const GAP = 16;
const ARROWS: Record<string, [number, number]> = {
  ArrowLeft: [-1, 0],
  ArrowRight: [1, 0],
  ArrowUp: [0, -1],
  ArrowDown: [0, 1],
};

/** Returns the panels after a drag by the given number of columns and rows. */
type Change = (panels: BoardPanel[], columns: number, rows: number) => BoardPanel[];

/** Turns pointers and arrow keys into columns and rows. */
export function useGrid(panels: BoardPanel[], onChange: (panels: BoardPanel[]) => void) {
  const ref = useRef<HTMLDivElement>(null);
  const drag = useRef<{ pointer: number; apply: (x: number, y: number) => void } | null>(null);
  const begin = (panel: BoardPanel, change: Change, event: PointerEvent<HTMLElement>) => {
    const cell = event.currentTarget.parentElement;
    // In a narrow window there are no columns to move to.
    if (event.button !== 0 || !ref.current || !cell || !matchMedia("(width >= 64rem)").matches)
      return;
    const width = (ref.current.clientWidth + GAP) / COLUMNS;
    const height = (cell.clientHeight + GAP) / panel.h;
    const [fromX, fromY] = [event.pageX, event.pageY];
    const before = panels;
    let last = "0 0";
    drag.current = {
      pointer: event.pointerId,
      apply: (x, y) => {
        const [columns, rows] = [Math.round((x - fromX) / width), Math.round((y - fromY) / height)];
        if (`${columns} ${rows}` === last) return;
        last = `${columns} ${rows}`;
        onChange(change(before, columns, rows));
      },
    };
    event.currentTarget.setPointerCapture(event.pointerId);
  };
  const end = () => {
    drag.current = null;
  };
  return {
    ref,
    /** `step` is the change for arrow keys, if it differs from that for dragging. */
    handle: (panel: BoardPanel, change: Change, step = change) => ({
      onPointerDown: (event: PointerEvent<HTMLElement>) => begin(panel, change, event),
      onPointerMove: (event: PointerEvent<HTMLElement>) => {
        if (drag.current?.pointer === event.pointerId) drag.current.apply(event.pageX, event.pageY);
      },
      onPointerUp: end,
      onPointerCancel: end,
      onKeyDown: (event: KeyboardEvent<HTMLElement>) => {
        const by = ARROWS[event.key];
        if (!by) return;
        event.preventDefault();
        onChange(step(panels, ...by));
      },
    }),
  };
}
