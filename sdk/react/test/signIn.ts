// A page for tests in a browser: its button signs another user in. It lists all that it has shown.
import { Reader } from "@tallymesh/client/read";
import { createElement, useRef, useState } from "react";
import { createRoot } from "react-dom/client";
import { TallymeshProvider } from "../src/context.js";
import { useLive } from "../src/hooks.js";

const newReader = () => new Reader({ url: "http://127.0.0.1:7070" });

function Orders() {
  const { rows } = useLive({ metric: "order", range: "1h" });
  const shown = useRef<unknown[]>([]).current;
  const count = rows[0]?.values.count ?? "none";
  if (shown.at(-1) !== count) shown.push(count);
  return createElement("output", null, shown.join(" "));
}

function Page() {
  const [reader, setReader] = useState(newReader);
  const button = createElement("button", { type: "button", onClick: () => setReader(newReader) });
  return createElement(TallymeshProvider, { reader }, createElement(Orders), button);
}

createRoot(document.body.appendChild(document.createElement("div"))).render(createElement(Page));
