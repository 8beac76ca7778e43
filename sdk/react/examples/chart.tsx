// A live chart of sign-ups per hour.
import { Reader, TallymeshProvider, useLive } from "@tallymesh/react";
import { StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";

const reader = new Reader({ url: "http://127.0.0.1:7070" });

function SignUps() {
  const [range, setRange] = useState("24h");
  const { rows, receipt, error } = useLive({ named: "signup_funnel", range });
  if (!receipt) return <p>{error?.message ?? "Loading…"}</p>;
  const started = rows.map((row) => row.values.started ?? 0);
  const most = Math.max(1, ...started);
  return (
    <figure>
      <svg
        viewBox={`0 0 ${rows.length * 10} 100`}
        width="600"
        height="200"
        role="img"
        aria-label="Sign-ups by hour"
      >
        {rows.map((row, i) => {
          const height = ((started[i] ?? 0) / most) * 100;
          return (
            <rect
              key={row.time}
              x={i * 10}
              y={100 - height}
              width="8"
              height={height}
              fill="teal"
            />
          );
        })}
      </svg>
      <figcaption>
        {started.reduce((sum, count) => sum + count, 0)} sign-ups in {range}
        {receipt.complete ? "" : ", as far as all nodes answer"}
      </figcaption>
      <button type="button" onClick={() => setRange(range === "24h" ? "7d" : "24h")}>
        Show {range === "24h" ? "a week" : "a day"}
      </button>
    </figure>
  );
}

const root = document.getElementById("root");
if (root) {
  createRoot(root).render(
    <StrictMode>
      <TallymeshProvider reader={reader}>
        <SignUps />
      </TallymeshProvider>
    </StrictMode>,
  );
}
