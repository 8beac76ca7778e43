// Computes the numbers for the paths diagram and its table.
import type { Paths } from "../../../api/journeys/paths";

type Answer = Pick<Paths, "columns" | "links">;

export interface Picked {
  column: number;
  name: string | null;
}

/** A link, with the rows of its two ends and its share of the people at its source. */
export type Flow = Paths["links"][number] & { fromRow: number; toRow: number; share: number };

/** Returns all links in drawing order; among those with the same source, the largest first. */
export function flowsOf({ columns, links }: Answer): Flow[] {
  const rowOf = (column: number, name: string | null) =>
    columns[column]?.findIndex((node) => node.name === name) ?? -1;
  return links
    .map((link) => {
      const [fromRow, toRow] = [rowOf(link.column, link.from), rowOf(link.column + 1, link.to)];
      return {
        ...link,
        fromRow,
        toRow,
        share: link.people / (columns[link.column]?.[fromRow]?.people || 1),
      };
    })
    .sort((a, b) => a.column - b.column || a.fromRow - b.fromRow || b.people - a.people);
}

/**
 * Links with a smaller share of all people appear only in the table: drawing them all would be
 * unreadable.
 */
const DRAWN_SHARE_MIN = 0.01;

/** The links that are drawn: those of what was picked, or else the large ones. */
export const drawn = (flows: Flow[], picked: Picked | null, all: number): Flow[] =>
  flows.filter(({ column, from, to, people }) =>
    picked
      ? (column === picked.column && from === picked.name) ||
        (column + 1 === picked.column && to === picked.name)
      : people >= DRAWN_SHARE_MIN * all,
  );

/**
 * Returns a column and the total that its shares are based on: next to the picked box only that
 * box's people, otherwise everybody.
 */
export function columnOf({ columns, links }: Answer, column: number, picked: Picked | null) {
  const nodes = columns[column] ?? [];
  const isOfPicked = picked !== null && Math.abs(picked.column - column) === 1;
  const between = (first: number, from: string | null, to: string | null) =>
    // Those who did nothing more have no links: they stay where they are.
    from === null && to === null
      ? columns[first]?.find(({ name }) => name === null)
      : links.find((link) => link.column === first && link.from === from && link.to === to);
  const shown = nodes.map(({ name, people }) => {
    if (!isOfPicked) return { name, people };
    const link =
      picked.column < column
        ? between(picked.column, picked.name, name)
        : between(column, name, picked.name);
    return { name, people: link?.people ?? 0 };
  });
  return { nodes: shown, of: shown.reduce((sum, node) => sum + node.people, 0), isOfPicked };
}
