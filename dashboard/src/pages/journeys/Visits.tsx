import { useSessions } from "../../api/journeys/sessions";
import { Picker } from "../../components/Picker";
import { number, percent, shownName } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { Failed, NoEventsYet, Skeleton } from "../../panels/states";
import { covered, isExpired, type Journey, sessionsQuery, spokenTime } from "./question";

const BY = ["source", "device_type", "country_code", "referrer", "page"];

interface VisitsProps {
  journey: Journey;
  names: string[];
  tz: string;
  onChange: (change: Partial<{ [K in keyof Journey]: Journey[K] | undefined }>) => void;
}

/**
 * How many visits there were, how long they lasted and who left at once: in all, and by where they
 * came from.
 */
export function Visits({ journey, names, tz, onChange }: VisitsProps) {
  const by = journey.by ?? "source";
  const whole = useSessions(sessionsQuery(undefined, journey, tz));
  const groups = useSessions(sessionsQuery(by, journey, tz));
  const all = whole.data?.data[0];
  // Hide a previous answer that was grouped by another property.
  const rows = groups.data?.data.every(
    ({ group, rest }) => !groups.isPlaceholderData || rest || (group && by in group),
  )
    ? groups.data.data
    : null;
  const receipt = whole.data && covered(whole.data.receipt, tz);
  const figures: [string, string][] = all
    ? [
        ["Visits", number(all.sessions)],
        ["People", number(all.people)],
        ["Half lasted longer than", spokenTime(all.median_duration_s) ?? "–"],
        ["Left after one event", percent(all.bounce_rate)],
        [
          "Events of a visit",
          all.events_per_session === null ? "–" : all.events_per_session.toFixed(1),
        ],
      ]
    : [];
  return (
    <>
      <section aria-label="Which visits" className="flex flex-wrap items-center gap-2">
        <Picker
          label="By"
          shown={by}
          options={BY.map((value) => ({ value }))}
          selected={[by]}
          onToggle={(name) => onChange({ by: name })}
        />
      </section>
      <Panel
        title="Visits"
        hint="What somebody did without a pause of more than half an hour"
        tz={tz}
      >
        {whole.isError && !whole.data ? (
          <Failed error={whole.error} onRetry={() => void whole.refetch()} />
        ) : !whole.data ? (
          <Skeleton height="h-56" />
        ) : !all ? (
          names.length ? (
            <p className="py-10 text-center text-muted">
              {isExpired(whole.data.receipt)
                ? "No visits are kept for this time."
                : "Nobody came in this time."}
            </p>
          ) : (
            <NoEventsYet event="page_view" />
          )
        ) : (
          <>
            <dl className="mb-4 flex flex-wrap gap-x-8 gap-y-3" data-testid="visits">
              {figures.map(([name, value]) => (
                <div key={name}>
                  <dt className="text-xs text-muted">{name}</dt>
                  <dd className="tabular text-2xl font-semibold">{value}</dd>
                </div>
              ))}
            </dl>
            {rows ? null : groups.isError ? (
              <Failed error={groups.error} onRetry={() => void groups.refetch()} />
            ) : (
              <Skeleton height="h-32" />
            )}
            <section
              hidden={!rows}
              className="overflow-x-auto"
              aria-label="Visits by group"
              tabIndex={0}
            >
              <table className="tabular w-full text-right">
                <thead className="text-xs text-muted">
                  <tr>
                    <th className="py-1.5 text-left font-normal">{by}</th>
                    {["Visits", "People", "Half lasted longer than", "Left after one event"].map(
                      (name) => (
                        <th key={name} className="px-2 font-normal">
                          {name}
                        </th>
                      ),
                    )}
                  </tr>
                </thead>
                <tbody>
                  {(rows ?? []).map((row) => (
                    <tr
                      key={JSON.stringify([row.group, row.rest])}
                      className="border-t border-line"
                    >
                      <td className="py-1.5 text-left">
                        {row.rest ? "All others" : shownName(row.group?.[by] ?? null)}
                      </td>
                      <td className="px-2">
                        {number(row.sessions)}
                        <span className="ml-2 text-xs text-muted">
                          {percent(row.sessions / all.sessions, 0)}
                        </span>
                      </td>
                      <td className="px-2">{number(row.people)}</td>
                      <td className="px-2">{spokenTime(row.median_duration_s) ?? "–"}</td>
                      <td className="px-2">{percent(row.bounce_rate)}</td>
                    </tr>
                  ))}
                </tbody>
              </table>
            </section>
          </>
        )}
        {receipt ? (
          <p className={`mt-3 text-xs ${receipt.isBad ? "text-warn" : "text-muted"}`}>
            {receipt.text}
          </p>
        ) : null}
      </Panel>
    </>
  );
}
