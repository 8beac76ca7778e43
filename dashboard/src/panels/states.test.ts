import { expect, it } from "vitest";
import { withCommand } from "./states";

it("a command in a problem's words leads to this node", () => {
  const said =
    "`a` has no dimension `b`. To count by it: curl http://127.0.0.1:7070/v1/definitions -d '{\"x\":1}'";
  expect(withCommand(said, "https://example.org")).toEqual({
    text: "`a` has no dimension `b`. To count by it:",
    command: "curl https://example.org/v1/definitions -d '{\"x\":1}'",
  });
  expect(withCommand("no command: none", "x")).toEqual({ text: "no command: none", command: null });
});
