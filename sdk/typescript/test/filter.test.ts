import { describe, expect, it } from "vitest";
import {
  type Condition,
  conditionOf,
  dimensionOf,
  filterFor,
  filterOf,
} from "../src/read/index.js";

describe("filters", () => {
  it("are written as the node reads them, and read back", () => {
    const conditions: [Condition, string][] = [
      [{ dimension: "path", how: "contains", values: ["price"] }, "path*=price"],
      [
        { dimension: "path", how: "contains", anyCase: true, values: ["a|b", "c"] },
        "path*=(?i)a\\|b|c",
      ],
      [{ dimension: "url", how: "begins", isNot: true, values: ["https://"] }, "!url^=https\\://"],
      [{ dimension: "path", how: "ends", values: [".html"] }, "path$=.html"],
      [{ dimension: "path", how: "matches", values: ["^/a\\d{1,3}|b$"] }, "path~=^/a\\d{1\\,3}|b$"],
      [{ dimension: "a:b", how: "is", values: ["x", null, "", '""'] }, 'a\\:b:x||""|\\"\\"'],
      [{ dimension: "a*=b", how: "is", values: ["(?i)c"] }, "a*\\=b:\\(?i)c"],
    ];
    for (const [condition, text] of conditions) {
      expect(filterOf(condition)).toBe(text);
      expect(conditionOf(text)).toEqual({ isNot: false, anyCase: false, ...condition });
    }
  });

  it("name their dimension, also where there is none", () => {
    expect(["!a:b", "a^=b:c", "a"].map(dimensionOf)).toEqual(["a", "a", "a"]);
    expect(filterFor("country_code", "DE", null)).toBe("country_code:DE|");
    expect(filterFor("!odd", "a")).toBe("properties.!odd:a");
  });
});
