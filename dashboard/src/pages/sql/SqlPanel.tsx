import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { isGuest } from "../../api/client/session";
import type { BoardPanel } from "../../api/dashboards";
import { askSql, isOnItsWay } from "../../api/sql";
import { Panel } from "../../panels/Panel";
import { Failed, Skeleton } from "../../panels/states";
import { usePanel } from "../../panels/usePanel";
import { spanOf } from "../../search/view";
import { titleOf } from "../boards/questions";
import { missing, parametersOf, valuesOf } from "./edit/parameters";
import { Result } from "./result/Result";

/** The polling interval in milliseconds, which is long because SQL reads more than other panels. */
const POLL_MS = 60_000;
const WAIT_MS = 5_000;

/**
 * Shows the result of a SQL statement on a dashboard. `$from` and `$to` are the page's time range.
 */
export default function SqlPanel({
  panel: shown,
  actions,
}: {
  panel: BoardPanel;
  actions?: ReactNode;
}) {
  const { view, tz, filters } = usePanel();
  const text = shown.sql ?? "";
  const parameters = parametersOf(text);
  const lacking = missing(parameters, { from: "-", to: "-" });
  const answer = useQuery({
    queryKey: ["sql-panel", text, view.from, view.to, view.range, view.week, tz],
    queryFn: ({ signal }) => {
      const { fromMs, toMs } = spanOf(view, tz);
      const time = { from: new Date(fromMs).toISOString(), to: new Date(toMs).toISOString() };
      return askSql(text, valuesOf(parameters, time), signal);
    },
    enabled: text.trim() !== "" && lacking.length === 0 && !isGuest(),
    retry: false,
    refetchInterval: (query) => (isOnItsWay(query.state.error) ? WAIT_MS : POLL_MS),
    placeholderData: (old) => old,
  });
  const note = isGuest()
    ? "SQL is not shown to those who have a link."
    : lacking.length
      ? `There is no value for ${lacking.join(", ")}: give it a default, or use $from and $to.`
      : text.trim() === ""
        ? "It has no statement yet."
        : isOnItsWay(answer.error) && !answer.data
          ? answer.error.message
          : null;
  return (
    <Panel
      title={titleOf(shown)}
      staleSinceMs={answer.isError && answer.data ? answer.dataUpdatedAt : null}
      withoutFilters={filters}
      tz={tz}
      actions={actions}
    >
      {note ? (
        <p className="py-10 text-center text-muted">{note}</p>
      ) : answer.data ? (
        <Result rows={answer.data} tz={tz} isPanel />
      ) : answer.isError ? (
        <Failed error={answer.error} onRetry={() => void answer.refetch()} />
      ) : (
        <Skeleton height="h-full" />
      )}
    </Panel>
  );
}
