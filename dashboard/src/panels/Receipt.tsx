// The receipt line under a panel, which says how complete, exact and fresh its numbers are. A click
// opens the details.
import { queryString } from "@tallymesh/react";
import { AlertTriangle, CircleCheck, Clock3 } from "lucide-react";
import { Popover } from "radix-ui";
import { FileLink } from "../components/FileLink";
import { clock } from "../lib/format";
import { isPartial, line, sentences, type Told, unbroken } from "./receiptText";

interface ReceiptProps {
  /** All answers that the panel uses. */
  told: Told[];
  staleSinceMs: number | null;
  isLive: boolean;
  /** The panel's heading, which the receipt is named after. */
  title: string;
  tz: string;
}

export function Receipt({ told, staleSinceMs, isLive, title, tz }: ReceiptProps) {
  const isStale = staleSinceMs !== null;
  const isBad = isStale || isPartial(told);
  const Icon = isStale ? Clock3 : isBad ? AlertTriangle : CircleCheck;
  const stale = isStale ? `stale since ${clock(staleSinceMs, tz)}` : null;
  const questions = [...new Set(told.map((t) => queryString(t.asked)))];
  return (
    <Popover.Root>
      <Popover.Trigger
        data-testid="receipt"
        className={`tabular -mx-1 inline-flex items-center gap-1.5 rounded px-1 text-left decoration-dotted underline-offset-4 hover:underline ${isBad ? "text-warn" : "text-muted hover:text-ink"}`}
      >
        <Icon size={13} aria-hidden className={`shrink-0 ${isBad ? "" : "text-good"}`} />
        <span>{[...(stale ? [stale] : []), unbroken(line(told))].join(" · ")}</span>
        <span className="sr-only">: receipt of {title}</span>
      </Popover.Trigger>
      <Popover.Content
        side="top"
        align="start"
        sideOffset={8}
        collisionPadding={12}
        aria-label={`Receipt of ${title}`}
        className="z-30 w-[min(30rem,calc(100vw-2rem))] rounded-lg border border-line bg-surface p-4 text-xs shadow-xl"
      >
        <dl className="grid grid-cols-[auto_1fr] gap-x-4 gap-y-2">
          {stale ? (
            <>
              <dt className="text-muted">Stale</dt>
              <dd>
                Nothing newer has come since {clock(staleSinceMs ?? 0, tz)}: the node does not
                answer.
              </dd>
            </>
          ) : null}
          {sentences(told, tz, isLive && !isStale).map(({ term, text }) => (
            <div key={text} className="contents">
              <dt className="text-muted">{term}</dt>
              <dd className="break-words">{term === "Exactness" ? unbroken(text) : text}</dd>
            </div>
          ))}
        </dl>
        <p className="mt-3 border-t border-line pt-3 text-muted">
          As the node answers it:{" "}
          {questions.map((question, i) => (
            <FileLink
              key={question}
              href={`/v1/query?${question}`}
              file="answer.json"
              target="_blank"
              rel="noreferrer"
              className="mr-2 text-accent underline"
            >
              {questions.length > 1 ? `JSON ${i + 1}` : "JSON"}
            </FileLink>
          ))}
        </p>
      </Popover.Content>
    </Popover.Root>
  );
}
