// Lays out panels on the grid. The editor supplies the controls in their corners.
import {
  type ComponentType,
  type CSSProperties,
  lazy,
  memo,
  type ReactNode,
  type Ref,
  Suspense,
  useMemo,
} from "react";
import type { BoardPanel, Dashboard } from "../../api/dashboards";
import { Skeleton } from "../../panels/states";
import { isFunnel } from "../journeys/isFunnel";
import { arranged } from "./layout";
import { Now } from "./panels/Now";
import { OverTime } from "./panels/OverTime";
import { Ranked } from "./panels/Ranked";
import { ShareOverTime } from "./panels/ShareOverTime";
import { listOf, pictureOf, titleOf } from "./questions";

// Loaded on demand, to keep it out of the initial load.
const PromQl = lazy(() => import("./panels/PromQl"));
const TextPanel = lazy(() => import("./panels/TextPanel"));
const Figure = lazy(() => import("./panels/Figure"));
const SqlPanel = lazy(() => import("../sql/SqlPanel"));
const FunnelPanel = lazy(() => import("../journeys/FunnelPanel"));

interface BoardProps {
  dashboard: Dashboard;
  /** In the head of each panel. */
  Actions?: ComponentType<{ panel: BoardPanel }>;
  /** Renders the drag handles over a panel. */
  handlesOf?: (panel: BoardPanel) => ReactNode;
  grid?: Ref<HTMLDivElement>;
}

export function Board({ dashboard, Actions, handlesOf, grid }: BoardProps) {
  const panels = useMemo(() => arranged(dashboard.panels), [dashboard.panels]);
  return (
    <div ref={grid} className="board" data-edited={handlesOf ? "" : undefined}>
      {panels.map((panel) => (
        <div
          key={panel.id}
          data-panel={panel.id}
          data-small={panel.w <= 4 || undefined}
          style={placeOf(panel)}
        >
          <Suspense fallback={<Skeleton height="h-full" />}>
            <PanelOf panel={panel} Actions={Actions} />
          </Suspense>
          {handlesOf?.(panel)}
        </div>
      ))}
    </div>
  );
}

/** Read in `styles.css`: a narrow window has fewer columns. */
const placeOf = ({ x, y, w, h }: BoardPanel) =>
  ({ "--x": x + 1, "--y": y + 1, "--w": w, "--h": h }) as CSSProperties;

interface PanelProps {
  panel: BoardPanel;
  Actions?: ComponentType<{ panel: BoardPanel }> | undefined;
}

/** Whether two panels show the same content, ignoring position: moving a panel needs no redraw. */
function isSame(a: PanelProps, b: PanelProps): boolean {
  const content = ({ panel: { x: _x, y: _y, w: _w, h: _h, ...rest } }: PanelProps) =>
    JSON.stringify(rest);
  return a.Actions === b.Actions && (a.panel === b.panel || content(a) === content(b));
}

const PanelOf = memo(function PanelOf({ panel, Actions }: PanelProps) {
  const actions = Actions ? <Actions panel={panel} /> : undefined;
  if (panel.kind === "text") return <TextPanel panel={panel} actions={actions} />;
  if (panel.kind === "promql") return <PromQl panel={panel} actions={actions} />;
  if (panel.kind === "sql") return <SqlPanel panel={panel} actions={actions} />;
  const { query: asked, of } = panel;
  if (panel.kind !== "query" || !asked) {
    return (
      <TextPanel
        panel={{ ...panel, text: `This node is too old to show ${titleOf(panel)}.` }}
        actions={actions}
      />
    );
  }
  const shown = { panel, asked, actions };
  const isGrouped = listOf(asked.group_by).length > 0;
  switch (pictureOf(panel)) {
    case "now":
      return <Now {...shown} />;
    case "number":
      return <Figure {...shown} of={of} />;
    case "ranking":
    case "ring":
      return isGrouped ? <Ranked {...shown} of={of} /> : <Figure {...shown} of={of} />;
    default:
      if (!of) return <OverTime {...shown} />;
      return isFunnel({ ...shown, of }) ? (
        <FunnelPanel {...shown} of={of} />
      ) : (
        <ShareOverTime {...shown} of={of} />
      );
  }
}, isSame);
