import { useQuery } from "@tanstack/react-query";
import { useMemo } from "react";
import type { Dashboard } from "../../../api/dashboards";
import type { Arrivals } from "./arrivals";
import type { Template } from "./proposal";

/** Comes while the node is asked what arrives. */
const load = () => import("./proposal");

/**
 * A dashboard that nobody has saved: of what arrives, or from a template. Undefined until that is
 * known.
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
