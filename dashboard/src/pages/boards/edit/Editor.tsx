// The dashboard editor. Panels are edited in place, and keep showing their real data meanwhile.

import { Problem } from "@tallymesh/react";
import { useQueryClient } from "@tanstack/react-query";
import { useBlocker, useNavigate } from "@tanstack/react-router";
import { Copy, GripHorizontal, History, Pencil, Plus, Trash2 } from "lucide-react";
import { type ReactNode, useRef, useState } from "react";
import { type BoardPanel, type Dashboard, type Held, saveDashboard } from "../../../api/dashboards";
import { Board } from "../Board";
import { addressOf, Head, headButton, OVERVIEW } from "../BoardPage";
import { added, arranged, movedTo, resizedTo, stepped } from "../layout";
import { titleOf } from "../questions";
import { Conflict } from "./Conflict";
import { PanelForm } from "./PanelForm";
import { useGrid } from "./useGrid";
import { VariablesForm } from "./VariablesForm";
import { Versions } from "./Versions";

interface EditorProps {
  name: string;
  /** The saved dashboard; null if it has not been saved yet. */
  held: Held | null;
  /** The dashboard to start from. */
  made: Dashboard;
}

type Open = { panel: string } | "versions" | null;

const nameOf = (title: string): string =>
  title
    .normalize("NFD")
    .toLowerCase()
    .replace(/[^a-z0-9]+/g, "-")
    .replace(/^-+|-+$/g, "")
    .slice(0, 60)
    // `new` is reserved for the URL of an unsaved dashboard.
    .replace(/^(new)?$/, "$1-dashboard")
    .replace(/^-/, "");

export default function Editor({ name, held, made }: EditorProps) {
  const client = useQueryClient();
  const navigate = useNavigate();
  // The version that the edit started from: others may save in the meantime.
  const [base, setBase] = useState({ version: held?.version ?? 0, dashboard: made });
  const [draft, setDraft] = useState<Dashboard>({ ...made, panels: arranged(made.panels) });
  const [open, setOpen] = useState<Open>(null);
  const [error, setError] = useState<string | null>(null);
  const [theirs, setTheirs] = useState<number | null>(null);
  const [isSaving, setSaving] = useState(false);
  const isLeaving = useRef(false);
  const isNew = name === "new";
  const isDirty =
    JSON.stringify(draft) !== JSON.stringify({ ...made, panels: arranged(made.panels) });
  useBlocker({
    shouldBlockFn: ({ current, next }) =>
      isDirty &&
      !isLeaving.current &&
      current.pathname !== next.pathname &&
      !window.confirm("Leave without saving?"),
    enableBeforeUnload: () => isDirty && !isLeaving.current,
  });
  const leave = (to = name) => {
    isLeaving.current = true;
    void navigate({
      to: addressOf(to),
      search: ({ edit: _, template: __, ...old }: Record<string, unknown>) => old as never,
    });
  };
  const save = async (what: Dashboard, from: number) => {
    const title = what.title.trim() || "Dashboard";
    const to = isNew ? nameOf(title) : name;
    setSaving(true);
    setError(null);
    try {
      const saved = await saveDashboard(to, from, { ...what, title });
      client.setQueryData(["dashboard", to], saved);
      await client.invalidateQueries({ queryKey: ["dashboards"] });
      leave(to);
    } catch (problem) {
      if (problem instanceof Problem && problem.body.code === "conflict") {
        if (isNew) setError(`There is a dashboard “${to}” already: give this one another title.`);
        else setTheirs(from);
      } else setError(problem instanceof Error ? problem.message : String(problem));
    } finally {
      setSaving(false);
    }
  };
  const setPanels = (change: (panels: BoardPanel[]) => BoardPanel[]) =>
    setDraft((old) => ({ ...old, panels: change(old.panels) }));
  const freeId = () => {
    const taken = new Set(draft.panels.map(({ id }) => id));
    for (let i = draft.panels.length + 1; ; i++) if (!taken.has(`panel-${i}`)) return `panel-${i}`;
  };
  const add = (like: Partial<BoardPanel>) => {
    const id = freeId();
    const panel = {
      title: "",
      kind: "query",
      x: 0,
      y: 0,
      w: 6,
      h: 4,
      query: { metric: "*" },
      ...like,
      id,
    };
    setPanels((panels) => added(panels, panel));
    setOpen({ panel: id });
    requestAnimationFrame(() =>
      document.querySelector(`[data-panel="${id}"]`)?.scrollIntoView({ block: "center" }),
    );
  };
  const edited =
    open && typeof open === "object" ? draft.panels.find(({ id }) => id === open.panel) : undefined;
  const grid = useGrid(draft.panels, (panels) => setPanels(() => panels));
  return (
    <div className={edited ? "lg:pr-92" : ""}>
      <Head title={isNew ? "New dashboard" : `Editing ${made.title || name}`}>
        <input
          aria-label="Title"
          placeholder="Title"
          // biome-ignore lint/a11y/noAutofocus: a new dashboard begins with its name
          autoFocus={isNew}
          className="w-52 rounded-md border border-line bg-surface px-2.5 py-1.5"
          value={draft.title}
          onChange={(event) => setDraft((old) => ({ ...old, title: event.target.value }))}
        />
        <VariablesForm
          of={draft.variables ?? []}
          onChange={(variables) => setDraft((old) => ({ ...old, variables }))}
        />
        <button type="button" className={headButton} onClick={() => add({})}>
          <Plus size={14} aria-hidden /> Add panel
        </button>
        {held ? (
          <button type="button" className={headButton} onClick={() => setOpen("versions")}>
            <History size={14} aria-hidden /> Versions
          </button>
        ) : null}
        <button type="button" className={headButton} onClick={() => leave(isNew ? OVERVIEW : name)}>
          Cancel
        </button>
        <button
          type="button"
          disabled={isSaving}
          className="rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink disabled:opacity-40"
          onClick={() => void save(draft, base.version)}
        >
          Save
        </button>
      </Head>
      {held && held.version > base.version && theirs === null ? (
        <p role="status" className="mb-3 text-xs text-warn">
          {held.by ?? "Somebody"} has changed this dashboard meanwhile. Nothing is lost: you see
          both when you save.
        </p>
      ) : null}
      {error ? (
        <p role="alert" className="mb-3 text-xs text-bad">
          {error}
        </p>
      ) : null}
      {draft.panels.length === 0 ? (
        <button
          type="button"
          onClick={() => add({})}
          className="flex h-64 w-full flex-col items-center justify-center gap-2 rounded-xl border border-dashed border-line text-muted hover:text-ink"
        >
          <Plus size={22} aria-hidden /> Add the first panel
        </button>
      ) : (
        <Board
          dashboard={draft}
          grid={grid.ref}
          handlesOf={(panel) => (
            <Handles
              panel={panel}
              grid={grid}
              isOpen={edited?.id === panel.id}
              onEdit={() => setOpen({ panel: panel.id })}
              onCopy={() => add(panel)}
              onRemove={() =>
                setPanels((panels) => arranged(panels.filter(({ id }) => id !== panel.id)))
              }
            />
          )}
        />
      )}
      {edited ? (
        <PanelForm
          key={edited.id}
          panel={edited}
          onChange={(next) =>
            setPanels((panels) => panels.map((panel) => (panel.id === next.id ? next : panel)))
          }
          onClose={() => setOpen(null)}
        />
      ) : null}
      {open === "versions" && held ? (
        <Versions name={name} onClose={() => setOpen(null)} onRestored={() => leave()} />
      ) : null}
      {theirs !== null ? (
        <Conflict
          name={name}
          base={base.dashboard}
          mine={draft}
          onClose={() => setTheirs(null)}
          onTheirs={() => leave()}
          onMerged={(merged, version, dashboard) => {
            setTheirs(null);
            setBase({ version, dashboard });
            setDraft(merged);
            void save(merged, version);
          }}
        />
      ) : null}
    </div>
  );
}

interface HandlesProps {
  panel: BoardPanel;
  grid: ReturnType<typeof useGrid>;
  isOpen: boolean;
  onEdit: () => void;
  onCopy: () => void;
  onRemove: () => void;
}

/** Over a panel: its head moves it, its corner resizes it; both take the arrow keys, too. */
function Handles({ panel, grid, isOpen, onEdit, onCopy, onRemove }: HandlesProps) {
  const title = titleOf(panel);
  const { x, y, w, h } = panel;
  const button = (icon: ReactNode, what: string, act: () => void) => (
    <button
      type="button"
      title={what}
      aria-label={`${what} ${title}`}
      className="rounded-md border border-line bg-surface p-1.5 text-muted hover:bg-raised hover:text-ink"
      onClick={act}
    >
      {icon}
    </button>
  );
  return (
    <>
      <div
        aria-hidden
        className={`pointer-events-none absolute inset-0 rounded-xl border ${isOpen ? "border-accent" : "border-dashed border-line"}`}
      />
      <button
        type="button"
        aria-label={`Move ${title}: arrow keys, column ${x + 1}, row ${y + 1}`}
        className="absolute inset-x-0 top-0 flex h-12 cursor-grab touch-none justify-center rounded-t-xl pt-1 text-muted active:cursor-grabbing"
        {...grid.handle(
          panel,
          (panels, dx, dy) => movedTo(panels, panel.id, x + dx, y + dy),
          (panels, dx, dy) => stepped(panels, panel.id, dx, dy),
        )}
      >
        <GripHorizontal size={14} aria-hidden />
      </button>
      <div className="absolute top-2 right-2 flex gap-1">
        {button(<Pencil size={14} aria-hidden />, "Edit", onEdit)}
        {button(<Copy size={14} aria-hidden />, "Duplicate", onCopy)}
        {button(<Trash2 size={14} aria-hidden />, "Remove", onRemove)}
      </div>
      <button
        type="button"
        aria-label={`Resize ${title}: arrow keys, ${w} columns, ${h} rows`}
        className="absolute right-0 bottom-0 size-7 cursor-se-resize touch-none max-lg:hidden"
        {...grid.handle(panel, (panels, dx, dy) => resizedTo(panels, panel.id, w + dx, h + dy))}
      >
        <span
          aria-hidden
          className="absolute right-1.5 bottom-1.5 size-2.5 rounded-br-sm border-r-2 border-b-2 border-muted"
        />
      </button>
    </>
  );
}
