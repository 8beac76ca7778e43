import { useQuery } from "@tanstack/react-query";
import { useMemo } from "react";
import type { Dashboard } from "../../../api/dashboards";
import type { Arrivals } from "./arrivals";
import type { Template } from "./proposal";

/** Loaded while the node is being queried for its incoming events. */
const load = () => import("./proposal");

/**
 * Returns an unsaved dashboard, generated from the incoming events or from a template; undefined
 * until it is ready.
 */
export function useProposal(
  arrivals: Arrivals | undefined,
  template?: Template,
): Dashboard | undefined {
  const code = useQuery({
    queryKey: ["proposal"],
    queryFn: load,
    staleTime: Number.POSITIVE_INFINITY,
  }).data;
  return useMemo(
    () =>
      code && arrivals
        ? template
          ? code.fromTemplate(template, arrivals)
          : code.proposed(arrivals)
        : undefined,
    [code, arrivals, template],
  );
}
