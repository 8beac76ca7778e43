// The placeholders that a panel shows instead of a chart: loading, no events yet, no matches, or an
// error. A panel without data never shows an empty frame or a zero.

import { type Answer, dimensionOf, Problem, Unreachable } from "@tallymesh/react";
import { CalendarX2, Check, Copy, FilterX, PlugZap, SearchX, Unplug } from "lucide-react";
import { type ReactNode, useState } from "react";
import { curl } from "../api/client/session";
import { asWord } from "../lib/format";
import { type Told, whyPartial } from "./receiptText";

export function Skeleton({ height = "h-56" }: { height?: string }) {
  return (
    <div role="status" className={`${height} w-full animate-pulse rounded-lg bg-raised`}>
      <span className="sr-only">Loading</span>
    </div>
  );
}

function Message({
  icon,
  title,
  children,
}: {
  icon: ReactNode;
  title: string;
  children?: ReactNode;
}) {
  return (
    <div className="flex h-full min-h-40 flex-col items-center justify-center gap-2 px-4 py-6 text-center">
      <span aria-hidden className="text-muted">
        {icon}
      </span>
      <p className="font-medium">{title}</p>
      {children}
    </div>
  );
}

/** Returns a command that works unchanged against this node, given a key in the environment. */
export function curlFor(event: string): string {
  const page = /page|screen|visit/i.test(event) ? { page: "/home" } : {};
  const body = JSON.stringify([{ event, user_id: "u1", session_id: "s1", source: "web", ...page }]);
  return `${curl()} -X POST ${window.location.origin}/v1/events -H 'content-type: application/json' -d ${asWord(body)}`;
}

export function NoEventsYet({ event }: { event: string }) {
  return (
    <Message icon={<PlugZap size={22} />} title="No events yet">
      <p className="max-w-md text-xs text-muted">
        Send the first one; it shows here within a second.
      </p>
      <CopyLine text={curlFor(event)} />
    </Message>
  );
}

/** Shown when there are events, but none in this range. */
export function NothingThen({ onLater }: { onLater?: (() => void) | undefined }) {
  return (
    <Message icon={<CalendarX2 size={22} />} title="Nothing in this time">
      {onLater ? (
        <button
          type="button"
          onClick={onLater}
          className="rounded-md border border-line px-3 py-1.5 hover:bg-raised"
        >
          Show the last 24 hours
        </button>
      ) : null}
    </Message>
  );
}

/** Whether nothing has ever been counted for these queries. */
export const isBlank = (answers: readonly (Answer | undefined)[]): boolean =>
  answers.every((answer) => !answer?.receipt.watermark);

/**
 * Shown when the page is filtered by a dimension that this panel's metric lacks. Silently dropping
 * the filter would show a different number under the same name.
 */
export function ForeignFilter(props: { filter: string; onDrop: () => void; onRemove: () => void }) {
  const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised";
  return (
    <Message
      icon={<FilterX size={22} />}
      title={`This panel has no dimension “${dimensionOf(props.filter)}”`}
    >
      <p className="max-w-md text-xs break-words text-muted">
        The filter {props.filter} cannot be applied to its metric.
      </p>
      <div className="flex flex-wrap justify-center gap-2">
        <button type="button" className={button} onClick={props.onDrop}>
          Show it unfiltered
        </button>
        <button type="button" className={button} onClick={props.onRemove}>
          Remove the filter
        </button>
      </div>
    </Message>
  );
}

/**
 * Shown instead of a ratio: dividing values from different shards would give a meaningless number.
 */
export function ShardsMissing() {
  return (
    <Message icon={<Unplug size={22} />} title="Shards are missing">
      <p className="max-w-md text-xs text-muted">
        A rate needs all of them; it is back as soon as they are.
      </p>
    </Message>
  );
}

/** Shown when partial answers leave nothing to draw, which does not mean that nothing happened. */
export function DataMissing({ told }: { told: Told[] }) {
  const isArchived = told.some(({ receipt }) => receipt.archived?.length);
  return (
    <Message icon={<Unplug size={22} />} title="Data is missing for this time">
      <p className="max-w-md text-xs text-muted">
        {whyPartial(told)}
        {isArchived ? " The receipt below says how to bring them back." : ""}
      </p>
    </Message>
  );
}

export function NothingMatches({ onClear }: { onClear: () => void }) {
  return (
    <Message icon={<SearchX size={22} />} title="Nothing matches">
      <button
        type="button"
        onClick={onClear}
        className="inline-flex items-center gap-1.5 rounded-md border border-line px-3 py-1.5 hover:bg-raised"
      >
        <FilterX size={14} aria-hidden /> Clear filters
      </button>
    </Message>
  );
}

/**
 * Splits a message into its text and trailing command, and points the command at this page's
 * origin.
 */
export function withCommand(
  said: string | null,
  origin: string,
): { text: string | null; command: string | null } {
  const found = /^(.*: )curl https?:\/\/[^/\s]+(\/.*)$/s.exec(said ?? "");
  return found
    ? { text: found[1]?.trim() ?? "", command: `${curl()} ${origin}${found[2]}` }
    : { text: said, command: null };
}

export function Failed({ error, onRetry }: { error: unknown; onRetry: () => void }) {
  const isUnsaid = error instanceof Problem && error.body.code === "unknown_dimension";
  const title =
    error instanceof Unreachable
      ? "The node does not answer"
      : isUnsaid
        ? "No event says that"
        : "This could not be answered";
  const said =
    error instanceof Problem ? error.message : error instanceof Unreachable ? null : String(error);
  const { text: detail, command } = withCommand(said, window.location.origin);
  return (
    <Message icon={<PlugZap size={22} />} title={title}>
      {detail ? <p className="max-w-md text-xs break-words text-muted">{detail}</p> : null}
      {error instanceof Problem && error.body.did_you_mean ? (
        <p className="text-xs">
          Did you mean <code className="font-mono">{error.body.did_you_mean}</code>?
        </p>
      ) : null}
      {command ? <CopyLine text={command} /> : null}
      <button
        type="button"
        onClick={onRetry}
        className="rounded-md border border-line px-3 py-1.5 hover:bg-raised"
      >
        Try again
      </button>
    </Message>
  );
}

export function CopyLine({ text }: { text: string }) {
  const [copied, setCopied] = useState(false);
  return (
    <div className="flex w-full max-w-xl items-center gap-2 rounded-md bg-raised px-3 py-2 text-left">
      <code
        className="min-w-0 flex-1 overflow-x-auto font-mono text-xs whitespace-nowrap"
        tabIndex={0}
      >
        {text}
      </code>
      <button
        type="button"
        aria-label="Copy"
        className="rounded p-1 hover:bg-surface"
        onClick={() => navigator.clipboard?.writeText(text).then(() => setCopied(true))}
      >
        {copied ? <Check size={14} aria-hidden /> : <Copy size={14} aria-hidden />}
      </button>
    </div>
  );
}
