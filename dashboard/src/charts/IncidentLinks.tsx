import { Link } from "@tanstack/react-router";
import { Siren } from "lucide-react";
import { isShown } from "../api/client/session";
import { moment } from "../lib/format";
import { viewSchema } from "../search/view";
import { type Mark, marksOf, useIncidents } from "./incidents";

/** Maximum number of incidents listed under a chart; the Alerts page has them all. */
const SHOWN_MAX = 3;

/** Links to the incidents that a chart shows. */
export function IncidentLinks({ marks, tz }: { marks: readonly Mark[]; tz: string }) {
  // Visitors with a shared link cannot open other pages.
  if (marks.length === 0 || isShown()) return null;
  return (
    <ul aria-label="Incidents" className="mt-1.5 flex flex-wrap gap-x-4 gap-y-1 text-xs">
      {marks.slice(0, SHOWN_MAX).map(({ id, rule, fromMs, untilMs, says }) => (
        <li key={id} className="max-w-full">
          <Link
            to="/alerts"
            search={(old) => ({ ...viewSchema.parse(old), incident: id }) as never}
            title={says}
            className={`inline-flex max-w-full items-center gap-1.5 hover:underline ${untilMs === null ? "text-bad" : "text-muted"}`}
          >
            <Siren size={13} aria-hidden className="shrink-0" />
            <span className="truncate">
              {rule.replaceAll("_", " ")}{" "}
              {untilMs === null ? `since ${moment(fromMs, tz)}` : `until ${moment(untilMs, tz)}`}
            </span>
          </Link>
        </li>
      ))}
      {marks.length > SHOWN_MAX ? (
        <li className="text-muted">and {marks.length - SHOWN_MAX} more</li>
      ) : null}
    </ul>
  );
}

const DAY_MS = 86_400_000;

/** Links to a metric's incidents of the last day, for places without a chart. */
export function IncidentsOf({ metric, tz }: { metric: string; tz: string }) {
  const now = Date.now();
  const marks = marksOf(useIncidents().data?.data ?? [], [metric], {
    fromMs: now - DAY_MS,
    toMs: now,
  });
  return <IncidentLinks marks={marks} tz={tz} />;
}
