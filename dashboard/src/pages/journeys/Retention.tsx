import { useRetention } from "../../api/journeys/retention";
import { Picker } from "../../components/Picker";
import { number, percent } from "../../lib/format";
import { wallClock } from "../../lib/zone";
import { Panel } from "../../panels/Panel";
import { Failed, NoEventsYet, Skeleton } from "../../panels/states";
import { covered, isExpired, type Journey, retentionQuery } from "./question";

const field = "rounded-md border border-line bg-surface px-2.5 py-1.5";

interface RetentionProps {
  journey: Journey;
  names: string[];
  tz: string;
  onChange: (change: Partial<{ [K in keyof Journey]: Journey[K] | undefined }>) => void;
}

/** Who comes back: a row for each day, week or month in which people began. */
export function Retention({ journey, names, tz, onChange }: RetentionProps) {
  const start =
    journey.start ?? names.find((name) => /sign.*(complete|up$)/i.test(name)) ?? names[0];
  const period = journey.period ?? "day";
  const answer = useRetention(start === undefined ? null : retentionQuery(start, journey, tz));
  const receipt = answer.data && covered(answer.data.receipt, tz);
  const cohorts = answer.data?.data ?? [];
  return (
    <>
      <section aria-label="Whose return" className="flex flex-wrap items-center gap-2">
        <Picker
          label="Who did"
          shown={start ?? "nothing yet"}
          options={names.map((value) => ({ value }))}
          selected={start ? [start] : []}
          onToggle={(name) => onChange({ start: name })}
        />
        <Picker
          label="Then did"
          shown={journey.return ?? "anything"}
          options={names.map((value) => ({ value }))}
          selected={journey.return ? [journey.return] : []}
          onToggle={(name) => onChange({ return: name === journey.return ? undefined : name })}
        />
        <select
          aria-label="Length of a period"
          className={field}
          value={period}
          onChange={(e) => onChange({ period: e.target.value as Journey["period"] })}
        >
          {["day", "week", "month"].map((name) => (
            <option key={name} value={name}>
              {name} by {name}
            </option>
          ))}
        </select>
      </section>
      <Panel
        title="Who comes back"
        hint={`Of those who began, how many did ${journey.return ?? "anything"} in the periods after it`}
        tz={tz}
      >
        {start === undefined ? (
          <NoEventsYet event="page_view" />
        ) : answer.isError && !answer.data ? (
          <Failed error={answer.error} onRetry={() => void answer.refetch()} />
        ) : !answer.data ? (
          <Skeleton height="h-56" />
        ) : (
          <section className="overflow-x-auto" aria-label="Retention" tabIndex={0}>
            <table className="tabular w-full text-right">
              <thead className="text-xs text-muted">
                <tr>
                  <th className="py-1.5 text-left font-normal">Began</th>
                  <th className="px-2 font-normal">People</th>
                  <th className="px-2 font-normal">same {period}</th>
                  {answer.data.mean.map((_, i) => (
                    // biome-ignore lint/suspicious/noArrayIndexKey: a period is its place
                    <th key={i} className="px-2 font-normal">
                      +{i + 1} {period}
                    </th>
                  ))}
                </tr>
              </thead>
              <tbody>
                {cohorts.map((cohort) => (
                  <tr key={cohort.from} className="border-t border-line">
                    <td className="py-1.5 text-left">
                      {wallClock(Date.parse(cohort.from), tz).slice(0, 10)}
                    </td>
                    <td className="px-2">
                      {!cohort.people && isExpired(answer.data.receipt, cohort.from)
                        ? "not kept"
                        : number(cohort.people)}
                    </td>
                    {[cohort.same_period, ...cohort.periods].map((cell, i) => (
                      <td
                        // biome-ignore lint/suspicious/noArrayIndexKey: a period is its place
                        key={i}
                        className="px-2"
                        title={`${number(cell.people)} people${cell.complete ? "" : "; more may still come"}`}
                        style={{
                          background: `color-mix(in srgb, var(--accent) ${Math.round(45 * (cell.share ?? 0))}%, transparent)`,
                        }}
                      >
                        {cohort.people === 0 || (!cell.complete && cell.people === 0)
                          ? ""
                          : percent(cell.share, 0)}
                        {cell.complete || cell.people === 0 ? "" : " …"}
                      </td>
                    ))}
                  </tr>
                ))}
                <tr className="border-t border-line font-medium">
                  <td className="py-1.5 text-left">All, as far as they are over</td>
                  <td />
                  <td />
                  {answer.data.mean.map((share, i) => (
                    // biome-ignore lint/suspicious/noArrayIndexKey: a period is its place
                    <td key={i} className="px-2">
                      {percent(share, 0)}
                    </td>
                  ))}
                </tr>
              </tbody>
            </table>
          </section>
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
