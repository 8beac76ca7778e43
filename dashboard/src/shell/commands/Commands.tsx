// Handles keyboard shortcuts, and opens their help dialog and the command palette.
import { useNavigate } from "@tanstack/react-router";
import { lazy, Suspense, useCallback, useEffect, useRef, useState } from "react";
import { Dialog } from "../../components/Dialog";
import { useHasRange, useView } from "../../search/useView";
import { heldOf } from "../../search/view";
import { toggleTheme } from "../theme";
import { type Action, KeyReader, SHORTCUTS } from "./shortcuts";

const Palette = lazy(() => import("./Palette"));

type Open = "palette" | "metric" | "help" | null;
const OPEN_EVENT = "opencommands";

/** Opens the palette from anywhere on the page. */
export const openPalette = () => window.dispatchEvent(new Event(OPEN_EVENT));

export function Commands() {
  const [open, setOpen] = useState<Open>(null);
  // Keys typed while a dialog is opening are meant for it, and must not trigger shortcuts.
  const isOpening = useRef(false);
  isOpening.current = open !== null;
  const { set } = useView();
  const hasRange = useHasRange();
  const navigate = useNavigate();
  const act = useCallback(
    (action: Action) => {
      setOpen(null);
      switch (action.do) {
        case "go":
          void navigate({ to: action.to, search: (old: object) => heldOf(old) as never });
          break;
        case "range":
          if (hasRange) void set({ range: action.range, from: undefined, to: undefined });
          // This page has no range, so go to the overview.
          else {
            const search = (old: object) => ({
              ...heldOf(old),
              range: action.range,
              from: undefined,
              to: undefined,
            });
            void navigate({ to: "/", search: search as never });
          }
          break;
        case "theme":
          toggleTheme();
          break;
        case "clear":
          void set({ filter: undefined });
          break;
        default:
          setOpen(action.do);
      }
    },
    [navigate, set, hasRange],
  );
  const [keys] = useState(() => new KeyReader());
  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      // A dialog reports only later that it has closed, and the next key may come before that.
      if (event.key === "Escape") isOpening.current = false;
      if ((event.metaKey || event.ctrlKey) && event.key.toLowerCase() === "k") {
        event.preventDefault();
        setOpen((old) => (old === "palette" ? null : "palette"));
        return;
      }
      if (
        event.metaKey ||
        event.ctrlKey ||
        event.altKey ||
        // The editor is in a shadow tree, so the event's target would only be its host.
        isTyping(event.composedPath()[0] ?? null) ||
        isOpening.current ||
        document.querySelector("dialog[open]")
      ) {
        return;
      }
      const action = keys.press(event.key, event.timeStamp);
      if (action) {
        event.preventDefault();
        act(action);
      }
    };
    const onOpen = () => setOpen("palette");
    window.addEventListener("keydown", onKey);
    window.addEventListener(OPEN_EVENT, onOpen);
    return () => {
      window.removeEventListener("keydown", onKey);
      window.removeEventListener(OPEN_EVENT, onOpen);
    };
  }, [act, keys]);
  const close = useCallback(() => setOpen(null), []);
  if (open === null) return null;
  if (open === "help") return <Help onClose={close} />;
  return (
    <Suspense>
      <Palette isForMetrics={open === "metric"} onAct={act} onClose={close} />
    </Suspense>
  );
}

function isTyping(target: EventTarget | null): boolean {
  return (
    target instanceof HTMLElement &&
    (target.isContentEditable || target.matches("input, textarea, select"))
  );
}

function Help({ onClose }: { onClose: () => void }) {
  return (
    <Dialog label="Keyboard shortcuts" onClose={onClose}>
      <div className="p-5">
        <h2 className="mb-3 font-medium">Keyboard shortcuts</h2>
        <dl className="grid grid-cols-[1fr_auto] gap-y-1.5">
          <dt>Search for anything</dt>
          <dd className="text-right">
            <Key name="Ctrl" /> <Key name="K" />
          </dd>
          {SHORTCUTS.map((s) => (
            <div key={s.label} className="contents">
              <dt>{s.label}</dt>
              <dd className="text-right">
                {s.keys.map((key, i) => (
                  <span key={key}>
                    {i > 0 ? <span className="text-xs text-muted"> then </span> : null}
                    <Key name={key} />
                  </span>
                ))}
              </dd>
            </div>
          ))}
        </dl>
        <button
          type="button"
          onClick={onClose}
          className="mt-4 rounded-md border border-line px-3 py-1.5 text-xs hover:bg-raised"
        >
          Close
        </button>
      </div>
    </Dialog>
  );
}

export function Key({ name }: { name: string }) {
  return (
    <kbd className="inline-block min-w-6 rounded border border-line bg-raised px-1.5 py-0.5 text-center font-mono text-xs">
      {name}
    </kbd>
  );
}
