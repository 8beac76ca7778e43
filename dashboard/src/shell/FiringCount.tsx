import { useIncidents } from "../charts/incidents";

/** How many alerts are firing, on every page. */
export function FiringCount() {
  const lasting = (useIncidents().data?.data ?? []).filter(
    ({ to, silenced }) => to === null && !silenced,
  );
  if (lasting.length === 0) return null;
  return (
    <span className="tabular rounded-full bg-bad px-1.5 text-xs font-semibold text-canvas">
      {lasting.length}
      <span className="sr-only"> firing</span>
    </span>
  );
}
