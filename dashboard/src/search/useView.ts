import { useMatches, useNavigate, useSearch } from "@tanstack/react-router";
import { useCallback, useMemo } from "react";
import { isShown } from "../api/client/session";
import { browserZone } from "../lib/zone";
import type { View } from "./view";

/** The page's view and how to change it; each change is an entry of the browser's history. */
export function useView() {
  const view = useSearch({ strict: false }) as View;
  const navigate = useNavigate();
  const set = useCallback(
    (change: Partial<{ [K in keyof View]: View[K] | undefined }>) => {
      // Reset the step: one chosen for a day does not suit a month.
      const step = "range" in change || "from" in change ? { step: undefined } : {};
      const search = (old: View) => ({ ...old, ...step, ...change }) as View;
      // Keep the hash, which holds a shared link's key, and the scroll position.
      return navigate({ to: ".", search, hash: true, resetScroll: false });
    },
    [navigate],
  );
  const tz = useMemo(() => view.tz ?? browserZone(), [view.tz]);
  const addFilter = useCallback(
    (...more: string[]) => {
      const filters = view.filter ?? [];
      // A shared link only allows the dashboard's own queries.
      if (isShown()) return;
      const added = more.filter((filter) => !filters.includes(filter));
      if (added.length) set({ filter: [...filters, ...added] });
    },
    [view.filter, set],
  );
  const removeFilter = useCallback(
    (filter: string) => {
      const rest = (view.filter ?? []).filter((f) => f !== filter);
      set({ filter: rest.length ? rest : undefined });
    },
    [view.filter, set],
  );
  return { view, tz, set, addFilter, removeFilter };
}

/** Whether the page shows counts over the view's range; otherwise only the time zone applies. */
export const useHasRange = (): boolean =>
  useMatches({ select: (matches) => !matches.some((match) => match.staticData.isOfNow) });

/** Whether the page can compare what it shows with an earlier time. */
export const useHasComparison = (): boolean =>
  useMatches({
    select: (matches) =>
      matches.every(
        ({ staticData, search }) =>
          !staticData.isOfNow && (staticData.isCompared?.(search) ?? true),
      ),
  });
