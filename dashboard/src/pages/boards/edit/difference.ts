// Compares two people's edits of a dashboard panel by panel, and merges those that do not conflict.
import type { BoardPanel, Dashboard } from "../../../api/dashboards";
import { arranged } from "../layout";
import { titleOf } from "../questions";

const isSame = (a: unknown, b: unknown) => JSON.stringify(a) === JSON.stringify(b);
const panelOf = (dashboard: Dashboard, id: string) =>
  dashboard.panels.find((panel) => panel.id === id);
const contentOf = ({ x: _x, y: _y, w: _w, h: _h, ...content }: BoardPanel) => content;
const placeOf = ({ x, y, w, h }: BoardPanel) => [x, y, w, h];

/** Describes the differences, one per panel. */
export function differences(before: Dashboard, after: Dashboard): string[] {
  const said = after.panels.flatMap((panel) => {
    const old = panelOf(before, panel.id);
    if (!old) return [`added “${titleOf(panel)}”`];
    if (!isSame(contentOf(old), contentOf(panel))) return [`changed “${titleOf(old)}”`];
    return isSame(placeOf(old), placeOf(panel)) ? [] : [`moved “${titleOf(panel)}”`];
  });
  const gone = before.panels
    .filter(({ id }) => !panelOf(after, id))
    .map((panel) => `removed “${titleOf(panel)}”`);
  const rest = (["title", "description", "variables", "range"] as const).filter(
    (name) => !isSame(before[name] ?? null, after[name] ?? null),
  );
  return [...said, ...gone, ...rest.map((name) => `changed the ${name}`)];
}

/** Merges two edits of `base`. In a conflict, the local edit wins and the conflict is reported. */
export function merged(
  base: Dashboard,
  mine: Dashboard,
  theirs: Dashboard,
): { dashboard: Dashboard; both: string[] } {
  const both: string[] = [];
  const pick = <T>(old: T, own: T, other: T, name: string): T => {
    if (isSame(own, old)) return other;
    if (!isSame(other, old) && !isSame(own, other)) both.push(name);
    return own;
  };
  const ids = [...new Set([...mine.panels, ...theirs.panels].map(({ id }) => id))];
  const panels = ids.flatMap((id): BoardPanel[] => {
    const [old, own, other] = [base, mine, theirs].map((dashboard) => panelOf(dashboard, id));
    if (own && other) {
      const content = pick(
        old && contentOf(old),
        contentOf(own),
        contentOf(other),
        `“${titleOf(own)}”`,
      );
      // A panel's position is never reported as a conflict.
      const place = old && isSame(placeOf(old), placeOf(own)) ? other : own;
      return [{ ...content, x: place.x, y: place.y, w: place.w, h: place.h } as BoardPanel];
    }
    const left = own ?? other;
    if (!left) return [];
    // Removed by one of them: gone, unless the other changed it.
    if (!old) return [left];
    if (isSame(contentOf(old), contentOf(left))) return [];
    both.push(`“${titleOf(left)}”`);
    return [left];
  });
  const rest = { ...theirs };
  for (const name of ["title", "description", "variables", "range"] as const) {
    Object.assign(rest, {
      [name]:
        pick(base[name] ?? null, mine[name] ?? null, theirs[name] ?? null, `the ${name}`) ??
        undefined,
    });
  }
  return { dashboard: { ...rest, panels: arranged(panels) }, both };
}
