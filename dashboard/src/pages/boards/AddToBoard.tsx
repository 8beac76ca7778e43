import { useMutation, useQueryClient } from "@tanstack/react-query";
import { useNavigate, useSearch } from "@tanstack/react-router";
import { LayoutGrid } from "lucide-react";
import { useState } from "react";
import { type BoardPanel, dashboard, saveDashboard } from "../../api/dashboards";
import { Dialog } from "../../components/Dialog";
import { filtersOf, type Question, topOf } from "../explore/question";
import { addressOf, useDashboards } from "./BoardPage";
import { added } from "./layout";
import { titleOf } from "./questions";

/** Converts a query from the Explore page into a panel. */
export function panelOf(question: Question, id: string): BoardPanel {
  const { metric = "*", agg, formula, name, unit, running, group, step, picture, top } = question;
  const filter = filtersOf(question);
  const isOverTime = picture === undefined || picture === "line" || picture === "bar";
  const panel: BoardPanel = {
    id,
    title: "",
    kind: "query",
    x: 0,
    y: 0,
    w: 6,
    h: 4,
    query: {
      ...(formula
        ? { metric: "", formula, ...(name ? { name } : {}), ...(unit ? { unit } : {}) }
        : { metric, ...(agg ? { agg } : {}) }),
      ...(isOverTime && running ? { running } : {}),
      ...(filter.length ? { filter } : {}),
      ...(group?.length ? { group_by: group } : {}),
      ...(group?.length && top ? { top: topOf(question) } : {}),
      ...(step && step !== "auto" ? { step } : {}),
    },
    ...(formula && unit ? { unit } : {}),
    picture: isOverTime ? (picture ?? "line") : group?.length ? "ranking" : "number",
  };
  return { ...panel, title: titleOf(panel) };
}

/** Puts what the page shows on a dashboard. */
export default function AddToBoard({ className }: { className: string }) {
  const question = useSearch({ strict: false }) as Question;
  const [isOpen, setOpen] = useState(false);
  const list = useDashboards();
  const client = useQueryClient();
  const navigate = useNavigate();
  const add = useMutation({
    mutationFn: async (name: string | null) => {
      const held = name === null ? null : await dashboard(name);
      const panels = held?.dashboard.panels ?? [];
      const panel = panelOf(question, `panel-${Date.now().toString(36)}`);
      const to =
        held?.name ??
        `${panel.title
          .toLowerCase()
          .replace(/[^a-z0-9]+/g, "-")
          .slice(0, 40)}-${panel.id.slice(-4)}`;
      const next = { title: panel.title, ...held?.dashboard, panels: added(panels, panel) };
      return saveDashboard(to, held?.version ?? 0, next);
    },
    onSuccess: async (saved) => {
      client.setQueryData(["dashboard", saved.name], saved);
      await client.invalidateQueries({ queryKey: ["dashboards"] });
      void navigate({
        to: addressOf(saved.name),
        search: ({ range, from, to, tz }: Question) => ({ range, from, to, tz }) as never,
      });
    },
  });
  const item = "w-full rounded-md px-2.5 py-2 text-left hover:bg-raised disabled:opacity-40";
  return (
    <>
      <button type="button" className={className} onClick={() => setOpen(true)}>
        <LayoutGrid size={13} aria-hidden /> To a dashboard
      </button>
      {isOpen ? (
        <Dialog label="To which dashboard?" onClose={() => setOpen(false)}>
          <div className="p-5">
            <h2 className="mb-2 font-medium">To which dashboard?</h2>
            <ul aria-label="Dashboards" className="max-h-[50vh] overflow-y-auto">
              {(list.data?.data ?? []).map(({ name, title }) => (
                <li key={name}>
                  <button
                    type="button"
                    disabled={add.isPending}
                    className={item}
                    onClick={() => add.mutate(name)}
                  >
                    {title || name}
                  </button>
                </li>
              ))}
              <li>
                <button
                  type="button"
                  disabled={add.isPending}
                  className={item}
                  onClick={() => add.mutate(null)}
                >
                  A new one
                </button>
              </li>
            </ul>
            <p role="alert" className="min-h-4 text-xs text-bad">
              {add.error?.message}
            </p>
          </div>
        </Dialog>
      ) : null}
    </>
  );
}
