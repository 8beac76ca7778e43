// Shows a shared dashboard without a login, for example on a wall display or embedded in a page. If
// the URL names several dashboards and an interval (`every`), they are shown in rotation.
import { Problem } from "@tallymesh/react";
import { useQuery } from "@tanstack/react-query";
import { Link, useSearch } from "@tanstack/react-router";
import { Maximize, X } from "lucide-react";
import { useEffect, useState } from "react";
import { isGuest } from "../../api/client/session";
import { dashboard } from "../../api/dashboards";
import { Failed, Skeleton } from "../../panels/states";
import { ConnectionLight } from "../../shell/connection/ConnectionLight";
import { FilterChips } from "../../shell/toolbar/FilterChips";
import { RangePicker } from "../../shell/toolbar/RangePicker";
import { Board } from "./Board";
import { addressOf, Head, headButton, OVERVIEW } from "./BoardPage";
import { useArrivals } from "./proposal/arrivals";
import { useProposal } from "./proposal/useProposal";
import { useBeginning } from "./useBeginning";
import { Variables } from "./Variables";

const POLL_MS = 60_000;
/** Minimum time per dashboard, in seconds: any less is too short to read. */
const TURN_S_MIN = 5;

export function Show() {
  const { board = OVERVIEW, every } = useSearch({ strict: false }) as {
    board?: string;
    every?: number;
  };
  const names = board.split(",").filter((name) => name);
  const [turn, setTurn] = useState(0);
  useEffect(() => {
    if (!every) return;
    // Each switch queries the node, which is wasted while the page is hidden.
    const next = () => {
      if (!document.hidden) setTurn((old) => old + 1);
    };
    const timer = setInterval(next, Math.max(every, TURN_S_MIN) * 1_000);
    return () => clearInterval(timer);
  }, [every]);
  const name = names[turn % names.length] ?? OVERVIEW;
  const held = useQuery({
    queryKey: ["dashboard", name],
    queryFn: ({ signal }) => dashboard(name, signal),
    refetchInterval: POLL_MS,
    retry: false,
  });
  const isUnsaved =
    name === OVERVIEW &&
    held.error instanceof Problem &&
    held.error.body.status === 404 &&
    held.data === undefined;
  const { arrivals } = useArrivals(isUnsaved);
  const made = useProposal(arrivals);
  const shown = held.data?.dashboard ?? made;
  // In a rotation, one dashboard's defaults must not carry over to the next.
  useBeginning(names.length === 1 ? shown : undefined);
  if (held.error && !shown && !isUnsaved) {
    return <Failed error={held.error} onRetry={() => void held.refetch()} />;
  }
  if (!shown) return <Skeleton height="h-96" />;
  return (
    <>
      <Head
        title={shown.title}
        about={names.length > 1 ? `${(turn % names.length) + 1} of ${names.length}` : null}
      >
        <Variables of={shown} />
        <RangePicker />
        <ConnectionLight />
        <button
          type="button"
          aria-label="Full screen"
          className={headButton}
          onClick={() => void document.documentElement.requestFullscreen?.()}
        >
          <Maximize size={14} aria-hidden />
        </button>
        {isGuest() ? null : (
          <Link
            to={addressOf(name)}
            aria-label="Back to the dashboard"
            className={headButton}
            onClick={() => void document.exitFullscreen?.().catch(() => {})}
          >
            <X size={14} aria-hidden />
          </Link>
        )}
      </Head>
      <FilterChips />
      <Board key={name} dashboard={shown} />
    </>
  );
}
