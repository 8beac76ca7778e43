import { useQuery } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { Search } from "lucide-react";
import { useState } from "react";
import { type Cause, findCause, type Incident, type Rule } from "../../../api/alerts";
import { moment, number } from "../../../lib/format";
import type { View } from "../../../search/view";
import { askedOf, causeOf } from "./causeQuestion";

const button =
  "inline-flex items-center gap-1.5 rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";

interface CausesProps {
  rule: Rule;
  incident: Incident;
  tz: string;
  /** The user followed a link to this incident. */
  isWanted?: boolean;
}

/**
 * Shows what the events of an incident have in common, and links to them. The findings are visible
 * to everybody.
 */
export function Causes({ rule, incident, tz, isWanted = false }: CausesProps) {
  const [isAsked, setAsked] = useState(isWanted);
  const asked = askedOf(rule, incident);
  // An incident about unresponsive shards has no events to compare.
  const isOfEvents = !incident.groups[0]?.says.startsWith("it cannot be judged: ");
  const looked = useQuery({
    queryKey: ["cause", incident.id, incident.to],
    queryFn: ({ signal }) => findCause(incident.id, signal),
    enabled: isAsked && isOfEvents,
    staleTime: 60_000,
    retry: false,
  });
  const cause = looked.data ?? incident.cause;
  const link = (by: string, since = incident.from) => ({
    to: "/explore" as const,
    search: ({ tz, week }: View) => {
      const [from = since] = [since, incident.from].sort();
      return { tz, week, ...causeOf(asked, { from, to: incident.to }, by, Date.now()) } as never;
    },
  });
  if (!isOfEvents) return null;
  if (!cause && looked.isFetching) {
    return (
      <p role="status" className="text-muted">
        Comparing events with those before, by whatever they say …
      </p>
    );
  }
  if (!cause && !looked.error) {
    return (
      <button type="button" className={button} onClick={() => setAsked(true)}>
        <Search size={14} aria-hidden /> Find the cause
        <span className="sr-only"> of {incident.rule}</span>
      </button>
    );
  }
  return (
    <div role="status" className="space-y-1">
      {looked.error && !cause ? (
        <p className="text-warn">
          {looked.error.message}{" "}
          <button
            type="button"
            className="text-accent underline"
            onClick={() => void looked.refetch()}
          >
            Try again
          </button>
        </p>
      ) : null}
      {cause?.suspects.length ? (
        <ul aria-label="What stands out" className="space-y-1">
          {cause.suspects.map((suspect) => (
            <li key={suspect.dimension}>
              <Link {...link(suspect.dimension, suspect.since)} className="text-accent underline">
                {suspect.dimension} = {suspect.value ?? "(none)"}
              </Link>{" "}
              {said(suspect, asked.metric, tz)}
            </li>
          ))}
        </ul>
      ) : cause ? (
        <p>Nothing stands out: whatever the events say, they changed alike.</p>
      ) : null}
      {cause?.looked.length ? (
        <p className="flex flex-wrap gap-x-3 gap-y-1 text-xs text-muted">
          Look yourself:
          {cause.looked.map((name) => (
            <Link key={name} {...link(name)} className="break-all text-accent underline">
              by {name}
            </Link>
          ))}
        </p>
      ) : null}
    </div>
  );
}

function said(
  { now, expected, since }: Cause["suspects"][number],
  metric: string,
  tz: string,
): string {
  const from = moment(Date.parse(since), tz);
  const usual = `where ${number(Math.round(expected))} were to be expected`;
  return now === 0
    ? `has no ${metric} any more since ${from}, ${usual}`
    : `has ${number(now)} ${metric} since ${from}, ${usual}`;
}
