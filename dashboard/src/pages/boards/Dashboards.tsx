import { useMutation, useQueryClient } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { Maximize, Plus } from "lucide-react";
import { useState } from "react";
import { removeDashboard } from "../../api/dashboards";
import { Cell, Table } from "../../components/Table";
import { asWord, count, moment } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { CopyLine, Failed, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { heldOf } from "../../search/view";
import { addressOf, headButton, OVERVIEW, useDashboards } from "./BoardPage";
import { TEMPLATES } from "./proposal/proposal";

export function Dashboards() {
  const { tz } = useView();
  const list = useDashboards();
  const client = useQueryClient();
  const remove = useMutation({
    mutationFn: removeDashboard,
    onSettled: () => client.invalidateQueries({ queryKey: ["dashboards"] }),
  });
  if (list.isError && !list.data)
    return <Failed error={list.error} onRetry={() => void list.refetch()} />;
  if (!list.data) return <Skeleton height="h-96" />;
  const saved = list.data.data;
  const hasOverview = saved.some(({ name }) => name === OVERVIEW);
  const card = "flex flex-col gap-1 rounded-lg border border-line p-3 text-left hover:bg-raised";
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Dashboards</h1>
      <Panel
        title="New dashboard"
        hint="Begin with what others in your place look at, or with nothing"
        tz={tz}
      >
        <ul aria-label="Templates" className="grid grid-cols-2 gap-3 lg:grid-cols-5">
          {Object.entries(TEMPLATES).map(([template, { title, about }]) => (
            <li key={template} className="contents">
              <Link
                to={"/dashboards/new" as string}
                search={(old: object) => ({ ...heldOf(old), edit: true, template }) as never}
                className={card}
              >
                <span className="font-medium">{title}</span>
                <span className="text-xs text-muted">{about}</span>
              </Link>
            </li>
          ))}
          <li className="contents">
            <Link
              to={"/dashboards/new" as string}
              search={(old: object) => ({ ...heldOf(old), edit: true }) as never}
              className={card}
            >
              <span className="inline-flex items-center gap-1.5 font-medium">
                <Plus size={14} aria-hidden /> Empty
              </span>
              <span className="text-xs text-muted">Add panels one by one</span>
            </Link>
          </li>
        </ul>
      </Panel>
      <Panel
        title="Dashboards"
        staleSinceMs={list.isError ? list.dataUpdatedAt : null}
        tz={tz}
        actions={
          saved.length > 1 ? (
            <Link
              to="/show"
              search={(old: object) =>
                ({
                  ...heldOf(old),
                  board: saved.map(({ name }) => name).join(","),
                  every: 30,
                }) as never
              }
              className={headButton}
              onClick={() => void document.documentElement.requestFullscreen?.()}
            >
              <Maximize size={14} aria-hidden /> On a wall, in turn
            </Link>
          ) : null
        }
      >
        <Table
          name="Dashboards"
          of="dashboards"
          columns={[
            { name: "Title" },
            { name: "Panels", isNumber: true },
            { name: "Changed" },
            { name: "Remove", isNameless: true },
          ]}
        >
          {hasOverview ? null : (
            <tr>
              <Cell>
                <Link
                  to="/"
                  search={(old: object) => heldOf(old) as never}
                  className="text-accent hover:underline"
                >
                  Overview
                </Link>
                <span className="block text-xs text-muted">
                  made of what arrives, until you change it
                </span>
              </Cell>
              <Cell className="text-right">–</Cell>
              <Cell>–</Cell>
              <Cell> </Cell>
            </tr>
          )}
          {saved.map((one) => (
            <tr key={one.name}>
              <Cell>
                <Link
                  to={addressOf(one.name)}
                  search={(old: object) => heldOf(old) as never}
                  className="text-accent hover:underline"
                >
                  {one.title || one.name}
                </Link>
              </Cell>
              <Cell className="tabular text-right">{one.panels}</Cell>
              <Cell>
                {moment(Date.parse(one.changed), tz)}
                <span className="block text-xs text-muted">
                  {one.by ? `by ${one.by}, ` : ""}
                  {count(one.version, "version")}
                </span>
              </Cell>
              <Cell>
                <Remove isBusy={remove.isPending} onRemove={() => remove.mutate(one.name)} />
              </Cell>
            </tr>
          ))}
        </Table>
        {remove.error ? (
          <p role="alert" className="mt-2 text-xs text-bad">
            {remove.error.message}
          </p>
        ) : null}
        {saved.length ? (
          <div className="mt-4 text-xs text-muted">
            <p className="mb-1">To keep them in Git:</p>
            <CopyLine text={`tallymesh dashboards export --dir ${asWord("dashboards/")}`} />
          </div>
        ) : null}
      </Panel>
    </div>
  );
}

/** Asks for confirmation, because the dashboard's earlier versions are removed too. */
function Remove({ isBusy, onRemove }: { isBusy: boolean; onRemove: () => void }) {
  const [isSure, setSure] = useState(false);
  return (
    <button
      type="button"
      disabled={isBusy}
      className="rounded-md border border-line px-2.5 py-1 text-xs hover:bg-raised disabled:opacity-40"
      onClick={() => (isSure ? onRemove() : setSure(true))}
      onBlur={() => setSure(false)}
    >
      {isSure ? "Remove it for good" : "Remove"}
    </button>
  );
}
