import { useQuery } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { X } from "lucide-react";
import { explain } from "../../api/journeys/funnel";
import { clock, moment } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { Failed, Skeleton } from "../../panels/states";
import type { State } from "./question";

interface PeopleProps {
  /** The query of the funnel that the people belong to. */
  asked: string;
  at: number;
  state: State;
  /** What the step is called. */
  step: string;
  tz: string;
  onClose: () => void;
}

const TITLES: Record<State, (step: string) => string> = {
  dropped: (step) => `Who did not come to ${step}, and why`,
  open: (step) => `Who may still come to ${step}`,
  excluded: (step) => `Who did something before ${step}`,
  reached: (step) => `Who came to ${step}`,
};

/** The last people who ended at a step, each with the reason and what they did. */
export function People({ asked, at, state, step, tz, onClose }: PeopleProps) {
  const question = `${asked}&at=${at}&state=${state}`;
  const people = useQuery({
    queryKey: ["explained", question],
    queryFn: ({ signal }) => explain(question, signal),
    retry: false,
  });
  return (
    <Panel
      title={TITLES[state](step)}
      hint="The last that entered first"
      tz={tz}
      actions={
        <button
          type="button"
          aria-label="Close the list of people"
          className="rounded-md border border-line p-1 hover:bg-raised"
          onClick={onClose}
        >
          <X size={14} aria-hidden />
        </button>
      }
    >
      {people.isError && !people.data ? (
        <Failed error={people.error} onRetry={() => void people.refetch()} />
      ) : !people.data ? (
        <Skeleton height="h-40" />
      ) : people.data.data.length === 0 ? (
        <p className="py-4 text-muted">There is nobody.</p>
      ) : (
        <ul aria-label="People" className="flex flex-col divide-y divide-line">
          {people.data.data.map(({ person, why, events }, i) => {
            const id = person.user_id ?? person.anonymous_id;
            return (
              <li key={id ?? person.session_id ?? i} className="py-2.5">
                <p className="flex flex-wrap items-baseline gap-x-3">
                  {id ? (
                    <Link
                      to="/explore"
                      search={(old) => ({ ...old, events: true, user: id }) as never}
                      title="All that they did"
                      className="max-w-72 truncate font-medium hover:underline"
                    >
                      {id}
                    </Link>
                  ) : (
                    <span className="max-w-72 truncate font-medium">
                      {person.session_id ?? "Somebody"}
                    </span>
                  )}
                  <span>{why.replaceAll("`", "")}</span>
                </p>
                <ol className="mt-1 flex flex-wrap gap-x-4 gap-y-1 text-xs text-muted">
                  {events.slice(0, EVENTS_SHOWN).map((event, place) => {
                    const time = Date.parse(event.timestamp);
                    return (
                      <li
                        // biome-ignore lint/suspicious/noArrayIndexKey: they never change their places
                        key={place}
                        className={event.step === null ? "" : "text-ink"}
                        title={moment(time, tz)}
                      >
                        <span className="tabular">{clock(time, tz)}</span> {event.event}
                        {event.step === null ? "" : ` (step ${event.step})`}
                      </li>
                    );
                  })}
                  {events.length > EVENTS_SHOWN ? (
                    <li>{events.length - EVENTS_SHOWN} more</li>
                  ) : null}
                </ol>
              </li>
            );
          })}
        </ul>
      )}
    </Panel>
  );
}

const EVENTS_SHOWN = 20;
