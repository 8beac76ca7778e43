import { useBlocker, useNavigate } from "@tanstack/react-router";
import { ZoomIn } from "lucide-react";
import { useState } from "react";
import { Dialog } from "../../../../components/Dialog";
import { moment } from "../../../../lib/format";
import { useView } from "../../../../search/useView";
import { heldOf, rangeName, timeOf, zoomOf } from "../../../../search/view";
import { Events } from "../../../explore/Events";
import type { Question } from "../../../explore/question";
import { type Behind, noteBehind, spanBehind } from "./span";

export default function EventsDialog({ behind, onClose }: { behind: Behind; onClose: () => void }) {
  const { sources, step } = behind;
  const { view, tz, set } = useView();
  const navigate = useNavigate();
  const [source, setSource] = useState(sources.find((s) => s.key === behind.key) ?? sources[0]);
  const [search, setSearch] = useState<string>();
  // Back closes the dialog instead of leaving the page under it.
  useBlocker({
    enableBeforeUnload: false,
    shouldBlockFn: ({ action }) => {
      if (action === "BACK") onClose();
      return action === "BACK";
    },
  });
  if (!source) return null;
  const { metric, filters } = source.query;
  const time = spanBehind(behind, source, tz);
  // The page's range does not contain the compared period.
  const earlier = source.comparedIn && time ? { from: time.from, to: time.to } : null;
  // Nor does it contain the range of a panel that has its own.
  const { range } = source.query;
  const own = range && range !== (timeOf(view) as Question).range ? behind.read : undefined;
  const listed = earlier ?? (own && { from: own.from, to: own.to });
  const note = noteBehind(behind, source);
  const when = !time
    ? "The compared period has no such step"
    : time.from && time.to
      ? `${moment(Date.parse(time.from), tz)} to ${moment(Date.parse(time.to), tz)}`
      : rangeName(time.range ?? "").replace(/^\d/, "The last $&");
  const control = "rounded-md border border-line bg-surface px-2.5 py-1 text-xs hover:bg-raised";
  return (
    <Dialog label="The events behind it" isWide onClose={onClose}>
      <div className="flex flex-wrap items-center gap-2 border-b border-line px-4 py-3">
        <p className="mr-auto font-medium">{when}</p>
        {sources.length > 1 ? (
          <select
            aria-label="Which events"
            className={`${control} max-w-64`}
            value={sources.indexOf(source)}
            onChange={(event) => setSource(sources[Number(event.target.value)])}
          >
            {sources.map(({ key, label }, i) => (
              <option key={`${key} ${label}`} value={i}>
                {label}
              </option>
            ))}
          </select>
        ) : null}
        {step ? (
          <button
            type="button"
            className={`${control} inline-flex items-center gap-1.5`}
            onClick={() => {
              onClose();
              void set(earlier ?? zoomOf(step.startMs, step.stepMs, tz));
            }}
          >
            <ZoomIn size={13} aria-hidden /> Zoom in
          </button>
        ) : null}
      </div>
      {time && note ? (
        <p role="note" className="border-b border-line px-4 py-2 text-xs">
          {note}
        </p>
      ) : null}
      <div className="max-h-[68vh] overflow-y-auto *:border-0">
        {time ? (
          <Events
            question={{ ...time, week: view.week, metric, only: filters, search }}
            what={source.label}
            tz={tz}
            onChange={(change) => {
              if (change.user) {
                const person = { ...heldOf(view), ...listed, events: true, user: change.user };
                onClose();
                void navigate({ to: "/explore", search: person as never });
              } else if ("events" in change) onClose();
              else setSearch(change.search);
            }}
          />
        ) : null}
      </div>
    </Dialog>
  );
}
