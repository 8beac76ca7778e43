import { Link } from "@tanstack/react-router";
import { Siren } from "lucide-react";
import type { Incident } from "../../../api/alerts";
import { useIncidents } from "../../../charts/incidents";
import { count, moment } from "../../../lib/format";
import { viewSchema } from "../../../search/view";

/** Maximum number of alerts shown above the numbers; the rest are on the Alerts page. */
const SHOWN_MAX = 2;
/** How long resolved incidents stay listed: long enough to see the night's in the morning. */
const OVER_MS = 24 * 3_600_000;

/** On the first page: what is wrong now, and what was wrong while nobody looked. */
export function FiringNow({ tz }: { tz: string }) {
  const all = useIncidents().data?.data ?? [];
  const lasting = all.filter(({ to, silenced }) => to === null && !silenced);
  const over = byRule(all.filter(({ to }) => to !== null && Date.now() - Date.parse(to) < OVER_MS));
  const link = (id: string) => ({
    to: "/alerts" as const,
    search: ((old: object) => ({ ...viewSchema.parse(old), incident: id })) as never,
  });
  if (lasting.length + over.length === 0) return null;
  return (
    <div className="mb-3 flex flex-col gap-1">
      {lasting.length ? (
        <ul aria-label="Alerts that are firing" className="flex flex-col gap-1">
          {lasting.slice(0, SHOWN_MAX).map(({ id, rule, metrics, from, groups }) => (
            <li key={id}>
              <Link
                {...link(id)}
                className="flex flex-wrap items-baseline gap-x-3 gap-y-1 rounded-lg border border-bad px-3 py-2 hover:bg-raised"
              >
                <span className="inline-flex items-center gap-1.5 font-medium text-bad">
                  <Siren size={14} aria-hidden className="self-center" />
                  {rule.replaceAll("_", " ")}
                </span>
                <span>{groups[0]?.says}</span>
                <span className="text-muted">since {moment(Date.parse(from), tz)}</span>
                {/* Common event properties cannot explain a problem such as a full disk. */}
                <span className="ml-auto text-accent underline">
                  {metrics.length ? "Find the cause" : "See the alert"}
                </span>
              </Link>
            </li>
          ))}
          {lasting.length > SHOWN_MAX ? (
            <li>
              <Link
                to="/alerts"
                search={(old) => viewSchema.parse(old) as never}
                className="text-bad underline"
              >
                and {lasting.length - SHOWN_MAX} more
              </Link>
            </li>
          ) : null}
        </ul>
      ) : null}
      {over.length ? (
        <ul
          aria-label="Incidents that are over"
          className="flex flex-wrap gap-x-5 gap-y-1 px-1 text-xs text-muted"
        >
          {over.slice(0, SHOWN_MAX + 1).map(([{ id, rule, from, to, groups }, times]) => (
            <li key={id}>
              <Link
                {...link(id)}
                title={groups[0]?.says}
                className="hover:text-ink hover:underline"
              >
                {rule.replaceAll("_", " ")} was firing{" "}
                {times > 1 ? `${count(times, "time")}, the last ` : ""}from{" "}
                {moment(Date.parse(from), tz)} to {moment(Date.parse(to ?? from), tz)}
              </Link>
            </li>
          ))}
          {over.length > SHOWN_MAX + 1 ? <li>and {over.length - SHOWN_MAX - 1} more</li> : null}
        </ul>
      ) : null}
    </div>
  );
}

/**
 * Returns each alert's latest incident and its number of incidents, so that a recurring alert takes
 * one line.
 */
function byRule(incidents: readonly Incident[]): [Incident, number][] {
  const rules = new Map<string, [Incident, number]>();
  for (const incident of incidents) {
    const [last, times] = rules.get(incident.rule) ?? [incident, 0];
    rules.set(incident.rule, [last, times + 1]);
  }
  return [...rules.values()];
}
