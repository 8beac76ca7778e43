import { expect, it } from "vitest";
import { filterInWords } from "./filterText";

it("filters are read as they are written", () => {
  expect(filterInWords("event:login")).toBe("event is login");
  expect(filterInWords("!event:a|b")).toBe("event is not a nor b");
  expect(filterInWords("feature:")).toBe("feature is not set");
  expect(filterInWords("a\\:b:c\\|d")).toBe("a:b is c|d");
  expect(filterInWords("!path*=(?i)price|cost")).toBe(
    "path does not contain price nor cost in any case",
  );
});
