import { describe, expect, it } from "vitest";
import { added, arranged, movedTo, type Place, resizedTo, stepped } from "./layout";

const place = (id: string, x: number, y: number, w = 6, h = 4): Place => ({ id, x, y, w, h });
const lying = (panels: readonly Place[]) =>
  Object.fromEntries(panels.map(({ id, x, y }) => [id, [x, y]]));
const four = [place("a", 0, 0), place("b", 6, 0), place("c", 0, 4), place("d", 6, 4)];

describe("panels on their grid", () => {
  it("never cover each other, wherever one is put", () => {
    for (let i = 0; i < 300; i++) {
      const random = (max: number) => Math.floor(Math.random() * max);
      const panels = Array.from({ length: 9 }, (_, id) =>
        place(`${id}`, random(14), random(20), 1 + random(13), 1 + random(6)),
      );
      const { id } = panels[random(9)] ?? place("", 0, 0);
      const after = [
        movedTo(arranged(panels), id, random(15) - 2, random(30) - 3),
        resizedTo(arranged(panels), id, random(15), random(20)),
      ];
      for (const all of after) {
        const cells = all.flatMap(({ x, y, w, h }) =>
          Array.from({ length: w * h }, (_, n) => `${x + (n % w)} ${y + Math.floor(n / w)}`),
        );
        expect(new Set(cells).size, JSON.stringify(all)).toBe(cells.length);
        expect(all.every(({ x, w }) => x >= 0 && x + w <= 12)).toBe(true);
      }
    }
  });

  it("change places with one of the same width, by pointer and by keyboard", () => {
    const swapped = { a: [6, 0], b: [0, 0], c: [0, 4], d: [6, 4] };
    expect(lying(movedTo(four, "a", 5, 0))).toEqual(swapped);
    expect(lying(stepped(four, "a", 1, 0))).toEqual(swapped);
    expect(lying(stepped(four, "a", 0, 1))).toEqual({ a: [0, 4], b: [6, 0], c: [0, 0], d: [6, 4] });
    expect(lying(stepped(four, "d", 0, -1))).toEqual({
      a: [0, 0],
      b: [6, 4],
      c: [0, 4],
      d: [6, 0],
    });
    expect(lying(stepped([place("a", 0, 0), place("wide", 0, 4, 12)], "a", 0, 1))).toEqual({
      wide: [0, 0],
      a: [0, 4],
    });
  });

  it("are added where there is room", () => {
    expect(lying(added(four.slice(0, 3), place("new", 0, 0)))).toMatchObject({ new: [6, 4] });
    expect(lying(added(four, place("new", 0, 0)))).toMatchObject({ new: [0, 8] });
  });
});
