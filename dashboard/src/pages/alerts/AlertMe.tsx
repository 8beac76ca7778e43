import { Link, useMatches } from "@tanstack/react-router";
import { BellPlus } from "lucide-react";
import type { BoardPanel } from "../../api/dashboards";
import { useView } from "../../search/useView";
import { viewSchema } from "../../search/view";
import { type Asked, askedOf } from "./panelQuestion";

/** A link that creates an alert for the query shown. */
export function AlertMe({ question, title }: { question: Asked; title: string }) {
  const { metric, agg, formula, promql, funnel, window, name, per, filters, limit, isLow } =
    question;
  // Visitors with a shared link cannot open other pages.
  const isBare = useMatches({
    select: (matches) => matches.some((match) => match.staticData.isBare),
  });
  if (isBare) return null;
  const search = (old: object) =>
    ({
      ...viewSchema.parse(old),
      ...(promql
        ? { promql }
        : formula
          ? { formula }
          : funnel
            ? { funnel, window }
            : { metric: metric ?? "*" }),
      ...((promql || formula) && name ? { called: name } : {}),
      ...(agg ? { counted: agg } : {}),
      ...(per ? { per } : {}),
      ...(limit === undefined ? {} : { limit }),
      ...(isLow ? { low: true } : {}),
      ...(filters?.length ? { only: filters } : {}),
    }) as never;
  return (
    <Link
      to="/alerts"
      search={search}
      title="Alert me"
      className="inline-flex rounded p-1 align-middle text-muted hover:bg-raised hover:text-ink"
    >
      <BellPlus size={14} aria-hidden />
      <span className="sr-only">Alert me: {title}</span>
    </Link>
  );
}

/** A link that creates an alert for a panel, with its current filters. */
export function AlertOf({ panel }: { panel: BoardPanel }) {
  const { view } = useView();
  const question = askedOf(panel, view.filter ?? []);
  return question ? <AlertMe question={question} title={panel.title || panel.id} /> : null;
}
