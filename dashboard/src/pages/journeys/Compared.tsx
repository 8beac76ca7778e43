import { useContext } from "react";
import type { FunnelGroup } from "../../api/journeys/funnel";
import { Delta, LacksData, NotCompared } from "../../panels/Delta";
import { hasFew } from "./wording";

interface ComparedProps {
  now: FunnelGroup | undefined;
  before: FunnelGroup | undefined;
  /** Whether some events of the compared period are no longer kept. */
  isExpired: boolean;
  comparedWith: string | null;
  good: "up" | "down" | undefined;
}

/**
 * Shows how a funnel has changed. Only people whose time window has ended count: the others would
 * make the present look bad.
 */
export function Compared({ now, before, isExpired, comparedWith, good }: ComparedProps) {
  const lacksData = useContext(LacksData) || isExpired;
  if (!now || !before || comparedWith === null) return null;
  if (lacksData) return <NotCompared />;
  const [share, earlier] = [now.conversion_settled, before.conversion_settled];
  const isKnown = share !== null && earlier !== null;
  if (!isKnown && now.conversion !== null && before.conversion !== null) {
    return (
      <span className="text-xs text-muted">too early to compare: nobody's time is over yet</span>
    );
  }
  const isFew = hasFew(now) || hasFew(before);
  return (
    <span className="inline-flex flex-wrap items-center gap-x-1 text-xs text-muted">
      <Delta
        now={share}
        before={earlier}
        comparedWith={comparedWith}
        isShare
        {...(good && !isFew ? { good } : {})}
      />
      {isKnown ? (
        <span>(of those whose time is over{isFew ? "; too few people to tell" : ""})</span>
      ) : null}
    </span>
  );
}
