import { useInfiniteQuery } from "@tanstack/react-query";
import { X } from "lucide-react";
import type { Result } from "../../api/answers/useAnswer";
import {
  type EventRecord,
  type EventsPage,
  events,
  named,
  personOf,
} from "../../api/events/events";
import { merged, useNewEvents } from "../../api/events/useNewEvents";
import { clock, moment, number } from "../../lib/format";
import { LostNote } from "../../panels/LostNote";
import { Panel } from "../../panels/Panel";
import { Failed, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { endsNow, rangeMs } from "../../search/view";
import { eventsQuery, filtersOf, metricOf, type Question } from "./question";

type Change = { events?: true | undefined; search?: string | undefined; user?: string | undefined };

/**
 * Lists the events behind the page, the newest first and with all their fields; or one person's
 * events, as they come.
 */
export function Events({
  question,
  what,
  note,
  counted,
  tz,
  onChange,
}: {
  question: Question;
  /** Describes the events, if the name of their metric does not. */
  what?: string;
  /** Says why the number on the page is not the length of the list. */
  note?: string | undefined;
  /** The answer whose range is listed if it was rounded to whole windows, which lists are not. */
  counted?: Result | undefined;
  tz: string;
  onChange: (change: Change) => void;
}) {
  const asked = eventsQuery(question, tz);
  const list = useInfiniteQuery({
    // The counted range moves with the clock. In the key, it would reset a list that is being read.
    queryKey: ["events", asked, ...(counted ? [counted.asked] : [])],
    queryFn: ({ pageParam: previous, signal }) => {
      // A cached answer may end minutes ago, so its range is only used where it has to be.
      const read = counted?.data?.receipt.rounded && (previous ?? counted.data).receipt;
      const within = read ? { ...question, from: read.from, to: read.to } : question;
      return events(eventsQuery(within, tz), previous?.cursor ?? null, signal);
    },
    enabled: !counted || counted.isError || (Boolean(counted.data) && !counted.isPlaceholderData),
    initialPageParam: null as EventsPage | null,
    getNextPageParam: (page): EventsPage | null => (page.cursor ? page : null),
    // A person's new events are added instead, which keeps the rows that are shown.
    refetchOnWindowFocus: !question.user,
  });
  const pages = list.data?.pages ?? [];
  const live = useNewEvents({
    asked,
    receipt: question.user ? pages[0]?.receipt : undefined,
    endsNow: endsNow(question),
    restart: list.refetch,
  });
  const loaded = pages.flatMap((page) => page.data);
  // Events older than the last row are left to the pages that follow.
  const oldest = list.hasNextPage ? loaded.at(-1)?.timestamp : undefined;
  const shown = merged(
    loaded,
    live.events.filter((event) => !oldest || Date.parse(event.timestamp) >= Date.parse(oldest)),
  );
  const receipt = pages.at(-1)?.receipt;
  const keptSince =
    receipt?.kept_since && receipt.kept_since > receipt.from ? receipt.kept_since : null;
  const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";
  const name = metricOf(question);
  const isFiltered = Boolean(question.user) && filtersOf(question).length > 0;
  const remark = isFiltered ? "The filters of the page do not apply to a person's events." : note;
  return (
    <Panel
      title={question.user ? `What ${question.user} did` : "The events themselves"}
      hint={
        question.user
          ? aboutPerson(shown, list.hasNextPage)
          : `${what ?? (name === "*" ? "Every event" : name)}, the newest first`
      }
      tz={tz}
      staleSinceMs={live.staleSinceMs}
      actions={
        <>
          {live.isLive ? <span className="text-xs text-muted">Live</span> : null}
          <form
            onSubmit={(event) => {
              event.preventDefault();
              const text = new FormData(event.currentTarget).get("search");
              onChange({ search: (typeof text === "string" && text.trim()) || undefined });
            }}
          >
            <input
              key={question.search ?? ""}
              type="search"
              name="search"
              aria-label="Search in events"
              placeholder="Search in them"
              maxLength={200}
              defaultValue={question.search ?? ""}
              onChange={({ target }) => {
                // Escape and the field's own button empty it without submitting.
                if (!target.value && question.search) onChange({ search: undefined });
              }}
              className="w-44 rounded-md border border-line bg-surface px-2.5 py-1 text-xs"
            />
          </form>
          <button
            type="button"
            aria-label={question.user ? "Show everybody's events" : "Close the events"}
            className="rounded-md border border-line p-1 hover:bg-raised"
            onClick={() =>
              onChange(
                question.user ? { user: undefined } : { events: undefined, search: undefined },
              )
            }
          >
            <X size={14} aria-hidden />
          </button>
        </>
      }
    >
      {list.isError && !list.data ? (
        <Failed error={list.error} onRetry={() => void list.refetch()} />
      ) : !list.data ? (
        <Skeleton height="h-40" />
      ) : (
        <>
          {remark ? (
            <p role="note" className="mb-2 text-xs text-muted">
              {remark}
            </p>
          ) : null}
          {shown.length === 0 && !list.hasNextPage ? (
            keptSince ? (
              <p className="py-4 text-muted">
                None were found among the events that are still kept.
              </p>
            ) : question.user && !question.search ? (
              <NobodyHere user={question.user} question={question} />
            ) : (
              <p className="py-4 break-words text-muted">
                {question.search
                  ? `No event in this time contains “${question.search}”.`
                  : "There are none in this time."}
              </p>
            )
          ) : null}
          <ol aria-label="Events, the newest first" className="flex flex-col divide-y divide-line">
            {named(shown).map(([name, event]) => (
              <Event key={name} event={event} tz={tz} onUser={(user) => onChange({ user })} />
            ))}
          </ol>
          {list.isFetchNextPageError && !list.isFetching ? (
            <Failed error={list.error} onRetry={() => void list.fetchNextPage()} />
          ) : list.hasNextPage ? (
            <button
              type="button"
              className={`${button} mt-3`}
              disabled={list.isFetchingNextPage}
              onClick={() => void list.fetchNextPage()}
            >
              {receipt?.searched_to
                ? `Search on before ${moment(Date.parse(receipt.searched_to), tz)}`
                : "Show older ones"}
            </button>
          ) : null}
          <LostNote lost={receipt?.lost} tz={tz} />
          {pages.some((page) => page.receipt.properties_omitted) ? (
            <p className="mt-2 text-xs text-warn">
              Some events of this time were stored without their properties, and may match.
            </p>
          ) : null}
          {keptSince ? (
            <p className="mt-2 text-xs text-warn">
              Events that arrived before {moment(Date.parse(keptSince), tz)} may no longer be kept.
            </p>
          ) : null}
        </>
      )}
    </Panel>
  );
}

const LONGER = "30d";

/** Shown when a person has no events: the id or the time range may be wrong. */
function NobodyHere({ user, question }: { user: string; question: Question }) {
  const { set } = useView();
  return (
    <div className="flex flex-col items-start gap-2 py-4 text-muted">
      <p className="max-w-full wrap-anywhere">
        Nobody was called “{user}” in this time. People are found by the <code>user_id</code> or{" "}
        <code>anonymous_id</code> that your events say, letter by letter.
      </p>
      {endsNow(question) && rangeMs(question) >= rangeMs({ range: LONGER }) ? null : (
        <button
          type="button"
          className="rounded-md border border-line px-3 py-1.5 text-ink hover:bg-raised"
          onClick={() => set({ range: LONGER, from: undefined, to: undefined })}
        >
          Look through the last 30 days
        </button>
      )}
    </div>
  );
}

function Event({
  event,
  tz,
  onUser,
}: {
  event: EventRecord;
  tz: string;
  onUser: (user: string) => void;
}) {
  const who = personOf(event);
  const place = [...new Set([event.source, event.device_type, event.country_code])]
    .filter(Boolean)
    .join(" · ");
  return (
    <li className="py-2">
      <div className="flex flex-wrap items-baseline gap-x-4">
        <span className="font-medium wrap-anywhere">{event.event}</span>
        <span className="min-w-0 flex-1 truncate text-xs text-muted">{place}</span>
        {(event.weight ?? 1) === 1 ? null : (
          <span className="text-xs text-muted">counts as {number(event.weight)} events</span>
        )}
        {who ? (
          <button
            type="button"
            className="max-w-60 truncate text-xs hover:underline"
            onClick={() => onUser(who)}
          >
            {who}
          </button>
        ) : null}
        <time dateTime={event.timestamp} className="text-xs whitespace-nowrap text-muted">
          {moment(Date.parse(event.timestamp), tz).replace(/, [\d:]+$/, "")},{" "}
          {clock(Date.parse(event.timestamp), tz)}
        </time>
      </div>
      <details className="mt-1 text-xs">
        <summary className="cursor-pointer truncate text-muted">{inShort(event)}</summary>
        <pre
          className="mt-1 max-h-80 overflow-auto rounded-md bg-raised p-3 font-mono break-all whitespace-pre-wrap"
          tabIndex={0}
        >
          {JSON.stringify(event, null, 2)}
        </pre>
      </details>
    </li>
  );
}

/** Whether a name has a word that begins with "error" or "exception", as `tallymesh user` counts. */
const isError = (name: string) =>
  /Error|Exception/.test(name) || /(?<![a-z])(error|exception)/i.test(name);

/** Sessions, devices and errors of one person, as far as their events are shown. */
export function aboutPerson(shown: EventRecord[], hasMore: boolean): string {
  const sessions = new Set(shown.flatMap((event) => event.session_id ?? []));
  const devices = new Set(
    shown.map((event) => [...new Set([event.source, event.device_type])].filter(Boolean).join(" ")),
  );
  const errors = shown.filter((event) => isError(event.event)).length;
  const of = (count: number, what: string) =>
    count ? `${count} ${what}${count === 1 ? "" : "s"}` : "";
  const parts = [
    hasMore && shown.length ? `The latest ${of(shown.length, "event")}` : of(shown.length, "event"),
    of(sessions.size, "session"),
    [...devices].filter(Boolean).join(", "),
  ];
  return (
    [...parts, of(errors, "error")].filter(Boolean).join(" · ") || "Every event, the newest first"
  );
}

/** Formats an event's value and properties as one line. */
function inShort({ value, properties, properties_omitted }: EventRecord): string {
  const said = Object.entries({ ...(value === undefined ? {} : { value }), ...properties });
  const text = said
    .map(([name, v]) => `${name}: ${typeof v === "string" ? v : JSON.stringify(v)}`)
    .join(", ");
  return (
    text || (properties_omitted ? "Its properties were too long to be kept" : "All that it said")
  );
}
