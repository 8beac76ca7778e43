import type { ReactNode } from "react";
import type { BoardPanel } from "../../../api/dashboards";

/** Turns the URLs in a line into links. */
const linked = (line: string): ReactNode[] =>
  line.split(/(https?:\/\/[^\s<>"]+)/).map((part, i) =>
    i % 2 ? (
      // biome-ignore lint/suspicious/noArrayIndexKey: parts of a text have no other name
      <a key={i} href={part} target="_blank" rel="noreferrer" className="text-accent underline">
        {part}
      </a>
    ) : (
      part
    ),
  );

/** Text between the charts: a line that begins with `#` is a heading, one with `-` an item. */
export default function TextPanel({ panel, actions }: { panel: BoardPanel; actions?: ReactNode }) {
  const lines = (panel.text ?? "").split("\n");
  return (
    <section
      aria-label={panel.title || "Text"}
      className="relative flex min-w-0 flex-col overflow-y-auto rounded-xl px-4 py-3"
    >
      {panel.title || actions ? (
        <header className="mb-1 flex items-start gap-3">
          <h2 className="min-w-0 flex-1 truncate font-medium">{panel.title}</h2>
          <div className="flex shrink-0 items-center gap-2">{actions}</div>
        </header>
      ) : null}
      <div className="max-w-prose text-muted">
        {lines.map((line, i) => {
          const heading = /^#+\s+(.*)$/.exec(line)?.[1];
          const item = /^[-*]\s+(.*)$/.exec(line)?.[1];
          const look = heading ? "mt-1 font-medium text-ink" : item ? "pl-4 -indent-3" : "min-h-2";
          return (
            // biome-ignore lint/suspicious/noArrayIndexKey: lines have no other name
            <p key={i} className={look}>
              {item ? "• " : ""}
              {linked(heading ?? item ?? line)}
            </p>
          );
        })}
      </div>
    </section>
  );
}
