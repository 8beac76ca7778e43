import { filterFor } from "@tallymesh/react";
import { useNavigate } from "@tanstack/react-router";
import { useEffect, useRef } from "react";
import type { Dashboard } from "../../api/dashboards";
import { useView } from "../../search/useView";
import type { View } from "../../search/view";

/** Returns a dashboard's default range and variable values, for those that the URL does not set. */
export function beginningOf(
  view: View,
  { range, variables = [] }: Pick<Dashboard, "range" | "variables">,
): View {
  const chosen = variables.flatMap(({ dimension, default: value }) =>
    value === undefined ? [] : [filterFor(dimension, value)],
  );
  return {
    ...(range && !view.range && !view.from ? { range } : {}),
    ...(chosen.length && !view.filter?.length ? { filter: chosen } : {}),
  };
}

/** Applies a dashboard's defaults only once, so that the user can then choose all values. */
export function useBeginning(shown: Dashboard | undefined): void {
  const { view } = useView();
  const navigate = useNavigate();
  const isBegun = useRef(false);
  useEffect(() => {
    if (!shown || isBegun.current) return;
    isBegun.current = true;
    const beginning = beginningOf(view, shown);
    if (Object.keys(beginning).length === 0) return;
    const search = (old: object) => ({ ...old, ...beginning }) as never;
    void navigate({ to: ".", search, hash: true, replace: true });
  }, [navigate, shown, view]);
}
