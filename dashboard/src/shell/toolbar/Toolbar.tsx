import { lazy, Suspense } from "react";
import { browserZone, wallClock } from "../../lib/zone";
import { useHasComparison, useHasRange, useView } from "../../search/useView";
import { COMPARISONS } from "../../search/view";
import { RangePicker } from "./RangePicker";

const ZonePicker = lazy(() => import("./ZonePicker"));
const field = "rounded-md border border-line bg-surface px-2.5 py-1.5";

const SINCE = "since";
/** The default date: one year ago today. */
const lastYear = (tz: string) =>
  wallClock(Date.now() - 365 * 86_400_000, tz).slice(0, "2026-01-31".length);

export function Toolbar() {
  const { view, tz, set } = useView();
  const hasRange = useHasRange();
  const hasComparison = useHasComparison();
  const since = view.compare && !(view.compare in COMPARISONS) ? view.compare : undefined;
  return (
    <section
      aria-label="What is shown"
      className="flex flex-wrap items-center gap-2 border-b border-line pb-3"
    >
      {hasRange ? <RangePicker /> : null}
      {hasComparison ? (
        <>
          <select
            aria-label="Compare with"
            className={field}
            value={since === undefined ? (view.compare ?? "") : SINCE}
            onChange={(e) =>
              set({
                compare: e.target.value === SINCE ? lastYear(tz) : e.target.value || undefined,
              })
            }
          >
            <option value="">No comparison</option>
            {Object.entries(COMPARISONS).map(([value, name]) => (
              <option key={value} value={value}>
                {value === "week" ? "Same weekday, week before" : `Against the ${name}`}
              </option>
            ))}
            <option value={SINCE}>Against the time from…</option>
          </select>
          {since === undefined ? null : (
            <input
              type="date"
              aria-label="The earlier range begins on"
              className={field}
              value={since}
              onChange={(e) => e.target.value && set({ compare: e.target.value })}
            />
          )}
        </>
      ) : null}
      <Suspense fallback={<span className={`${field} text-muted`}>{tz}</span>}>
        <ZonePicker
          tz={tz}
          onPick={(zone) => set({ tz: zone === browserZone() ? undefined : zone })}
        />
      </Suspense>
    </section>
  );
}
