import { Problem } from "@tallymesh/react";
import type { ReactNode } from "react";
import type { Together } from "../api/answers/completeness";
import type { Result } from "../api/answers/useAnswer";
import { isPartial, toldBy } from "./receiptText";
import {
  DataMissing,
  Failed,
  ForeignFilter,
  isBlank,
  NoEventsYet,
  NothingMatches,
  NothingThen,
  Skeleton,
} from "./states";
import { foreignFilter, type PanelView } from "./usePanel";

interface PanelBodyProps {
  panel: PanelView;
  results: Result[];
  /** An event that would fill this panel. */
  event: string;
  isEmpty: boolean;
  children: ReactNode;
}

/** Marks a figure that dates from the last time every shard answered. */
export const Held = ({ state }: { state: Together["state"] }) =>
  state === "held" ? <span className="text-xs text-warn">last complete figure</span> : null;

const LATELY = { range: "24h", from: undefined, to: undefined };

/** A metric does not exist until its first event arrives. */
const isUnknown = (error: unknown) =>
  error instanceof Problem && error.body.code === "unknown_metric";

/** The picture, or why there is none. */
export function PanelBody({ panel, results, event, isEmpty, children }: PanelBodyProps) {
  const foreign = foreignFilter(results, panel.filters);
  if (foreign !== null) {
    return (
      <ForeignFilter
        filter={foreign}
        onDrop={() => panel.dropFilter(foreign)}
        onRemove={() => panel.removeFilter(foreign)}
      />
    );
  }
  const failed = results.find((r) => r.isError && !r.data);
  if (failed && isUnknown(failed.error)) return <NoEventsYet event={event} />;
  if (failed) {
    return (
      <Failed
        error={failed.error}
        onRetry={() => void Promise.all(results.map((r) => r.refetch()))}
      />
    );
  }
  if (results.some((r) => !r.data)) return <Skeleton height="h-full" />;
  if (isEmpty) {
    const told = toldBy(results);
    if (isPartial(told)) return <DataMissing told={told} />;
    if (panel.filters.length)
      return <NothingMatches onClear={() => panel.set({ filter: undefined })} />;
    if (isBlank(results.map((r) => r.data))) return <NoEventsYet event={event} />;
    return <NothingThen onLater={panel.isRelative ? undefined : () => panel.set(LATELY)} />;
  }
  return children;
}
