// Arranges, moves and resizes panels on a grid of twelve columns, where four rows take about half
// the screen's height. Panels never overlap or leave a gap above them.

export const COLUMNS = 12;
/** The minimum width and height at which a panel is readable. */
export const WIDTH_MIN = 2;
export const HEIGHT_MIN = 2;
export const HEIGHT_MAX = 16;

export interface Place {
  id: string;
  x: number;
  y: number;
  w: number;
  h: number;
}

/** Moves each panel as far up as it fits, in reading order; the `moved` panel takes priority. */
export function arranged<T extends Place>(panels: readonly T[], moved?: string): T[] {
  const rank = (panel: T) => panel.y - (panel.id === moved ? 0.5 : 0);
  const placed: T[] = [];
  for (const panel of [...panels].sort((a, b) => rank(a) - rank(b) || a.x - b.x)) {
    const w = Math.min(Math.max(panel.w, 1), COLUMNS);
    const free = { ...panel, w, x: Math.min(Math.max(panel.x, 0), COLUMNS - w), y: 0 };
    // The panels above are already placed: take the first row below all that share a column with
    // this one.
    const above = placed.filter((other) => other.x < free.x + free.w && free.x < other.x + other.w);
    free.y = Math.max(0, ...above.map((other) => other.y + other.h));
    placed.push(free);
  }
  return placed;
}

const within = (value: number, min: number, max: number) => Math.min(Math.max(value, min), max);

/** Returns how much of `a` overlaps `b`. */
function covered(a: Place, b: Place): number {
  const width = Math.min(a.x + a.w, b.x + b.w) - Math.max(a.x, b.x);
  const height = Math.min(a.y + a.h, b.y + b.h) - Math.max(a.y, b.y);
  return width > 0 && height > 0 ? (width * height) / (a.w * a.h) : 0;
}

/** Moves one panel. If it lands on a panel of the same width, the two swap places. */
export function movedTo<T extends Place>(
  panels: readonly T[],
  id: string,
  x: number,
  y: number,
): T[] {
  const old = panels.find((panel) => panel.id === id);
  if (!old) return [...panels];
  const next = { ...old, x: within(x, 0, COLUMNS - old.w), y: Math.max(y, 0) };
  const under = panels.find(
    (other) => other.id !== id && other.w === old.w && covered(next, other) > 0.5,
  );
  if (under) Object.assign(next, { x: under.x, y: under.y });
  const place = (panel: T) => {
    if (panel.id === id) return next;
    return panel.id === under?.id ? { ...panel, x: old.x, y: old.y } : panel;
  };
  return arranged(panels.map(place), id);
}

/**
 * Moves a panel by keyboard: past the next panel in that direction, or by one column if there is
 * none.
 */
export function stepped<T extends Place>(
  panels: readonly T[],
  id: string,
  dx: number,
  dy: number,
): T[] {
  const own = panels.find((panel) => panel.id === id);
  if (!own) return [...panels];
  const others = panels.filter((panel) => panel.id !== id);
  if (dx) {
    const isBeside = ({ x, y, w, h }: T) =>
      y < own.y + own.h && own.y < y + h && (dx > 0 ? x === own.x + own.w : x + w === own.x);
    const next = others.find(isBeside);
    if (!next) return movedTo(panels, id, own.x + dx, own.y);
    const [left, right] = dx > 0 ? [own, next] : [next, own];
    const places = new Map([
      [right.id, left.x],
      [left.id, left.x + right.w],
    ]);
    return arranged(
      panels.map((panel) => ({ ...panel, x: places.get(panel.id) ?? panel.x })),
      id,
    );
  }
  const inColumn = others.filter(({ x, w }) => x < own.x + own.w && own.x < x + w);
  const above = inColumn.filter(({ y }) => y < own.y).sort((a, b) => b.y - a.y)[0];
  const below = inColumn.filter(({ y }) => y > own.y).sort((a, b) => a.y - b.y)[0];
  const next = dy > 0 ? below : above;
  if (!next) return [...panels];
  return movedTo(panels, id, own.x, dy > 0 && next.w !== own.w ? next.y + next.h : next.y);
}

/** Resizes one panel. */
export function resizedTo<T extends Place>(
  panels: readonly T[],
  id: string,
  w: number,
  h: number,
): T[] {
  const resized = (panel: T) => ({
    ...panel,
    w: within(w, WIDTH_MIN, COLUMNS - panel.x),
    h: within(h, HEIGHT_MIN, HEIGHT_MAX),
  });
  return arranged(
    panels.map((panel) => (panel.id === id ? resized(panel) : panel)),
    id,
  );
}

/** Adds a panel beside the last one if there is room, or else below all others. */
export function added<T extends Place>(panels: readonly T[], panel: T): T[] {
  const placed = arranged(panels);
  const last = placed.at(-1);
  const bottom = Math.max(0, ...placed.map((other) => other.y + other.h));
  const beside = last && { ...panel, x: last.x + last.w, y: last.y };
  const isFree =
    beside &&
    beside.x + beside.w <= COLUMNS &&
    placed.every((other) => covered(beside, other) === 0);
  return arranged([...placed, isFree ? beside : { ...panel, x: 0, y: bottom }]);
}
