import { useQuery, useQueryClient } from "@tanstack/react-query";
import { Link, useParams, useSearch } from "@tanstack/react-router";
import { ChartSpline, Maximize, Pencil, Share2 } from "lucide-react";
import { lazy, type ReactNode, Suspense, useEffect, useState } from "react";
import { type BoardPanel, type Dashboard, dashboard, dashboards } from "../../api/dashboards";
import { Panel } from "../../panels/Panel";
import { Failed, NoEventsYet, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { heldOf } from "../../search/view";
import { AlertOf } from "../alerts/AlertMe";
import { FiringNow } from "../alerts/incidents/FiringNow";
import { Board } from "./Board";
import { useArrivals } from "./proposal/arrivals";
import type { Template } from "./proposal/proposal";
import { useProposal } from "./proposal/useProposal";
import { filtersOf, listOf, namedBy, shareOf, wantedBy } from "./questions";
import { useBeginning } from "./useBeginning";
import { Variables } from "./Variables";

const Editor = lazy(() => import("./edit/Editor"));
const Share = lazy(() => import("./Share"));

/** The name of the dashboard that `/` shows. */
export const OVERVIEW = "overview";
export const addressOf = (name: string): string =>
  name === OVERVIEW ? "/" : `/dashboards/${name}`;
/** How often to poll for other people's changes, in milliseconds. */
const POLL_MS = 30_000;

export const useDashboards = () =>
  useQuery({
    queryKey: ["dashboards"],
    queryFn: ({ signal }) => dashboards(signal),
    refetchInterval: POLL_MS,
  });

/** Fetches the saved dashboard, and whether there is one; undefined until that is known. */
export function useBoard(name: string) {
  const client = useQueryClient();
  const list = useDashboards();
  const listed = list.data?.data.find((one) => one.name === name);
  const held = useQuery({
    queryKey: ["dashboard", name],
    queryFn: ({ signal }) => dashboard(name, signal),
    enabled: listed !== undefined,
  });
  const isOld = listed && held.data && listed.version > held.data.version;
  useEffect(() => {
    if (isOld) void client.invalidateQueries({ queryKey: ["dashboard", name] });
  }, [client, isOld, name]);
  const failed = [list, held].find((query) => query.isError && !query.data);
  return {
    held: listed ? held.data : undefined,
    isThere: list.data && listed !== undefined,
    error: failed?.error ?? null,
    retry: () => void Promise.all([list.refetch(), held.refetch()]),
  };
}

const isTemplate = (name: string | undefined): name is Template =>
  ["site", "saas", "shop", "api"].includes(name ?? "");

interface BoardSearch {
  edit?: true;
  template?: string;
}

export function BoardPage({ name }: { name: string }) {
  const { tz } = useView();
  const board = useBoard(name);
  const { edit, template: wanted } = useSearch({ strict: false }) as BoardSearch;
  const template = isTemplate(wanted) ? wanted : undefined;
  const isNew = board.isThere === false;
  const { arrivals, error, retry } = useArrivals(
    isNew && (name === OVERVIEW || template !== undefined),
  );
  const made = useProposal(arrivals, template);
  const isBlank = isNew && name !== OVERVIEW && !template;
  const shown = board.held?.dashboard ?? (isNew ? (isBlank && edit ? BLANK : made) : undefined);
  useBeginning(shown);
  if (board.error) return <Failed error={board.error} onRetry={board.retry} />;
  if (error && !shown) return <Failed error={error} onRetry={retry} />;
  if (isBlank && !edit) return <Missing name={name} />;
  if (!shown) return <Skeleton height="h-96" />;
  if (edit) {
    return (
      <Suspense fallback={<Skeleton height="h-96" />}>
        <Editor key={name} name={name} held={board.held ?? null} made={shown} />
      </Suspense>
    );
  }
  return (
    <>
      <Head
        title={shown.title}
        about={shown.description ?? (board.held ? null : "Made of what arrives")}
      >
        <Variables of={shown} />
        <ShareButton name={name} variables={shown.variables} unsaved={board.held ? null : shown} />
        <Link
          to="/show"
          search={(old: object) => ({ ...heldOf(old), board: name }) as never}
          className={headButton}
          onClick={() => void document.documentElement.requestFullscreen?.()}
        >
          <Maximize size={14} aria-hidden /> Full screen
        </Link>
        <EditLink />
      </Head>
      {name === OVERVIEW ? <FiringNow tz={tz} /> : null}
      {shown.panels.length ? (
        <Board dashboard={shown} Actions={Corner} />
      ) : (
        <Nothing isSaved={Boolean(board.held)} />
      )}
    </>
  );
}

function ShareButton(of: {
  name: string;
  variables: Dashboard["variables"];
  unsaved: Dashboard | null;
}) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <button type="button" className={headButton} onClick={() => setOpen(true)}>
        <Share2 size={14} aria-hidden /> Share
      </button>
      {isOpen ? (
        <Suspense>
          <Share {...of} onClose={() => setOpen(false)} />
        </Suspense>
      ) : null}
    </>
  );
}

const BLANK: Dashboard = { title: "", panels: [] };

export function Head({
  title,
  about,
  children,
}: {
  title: string;
  about?: string | null;
  children?: ReactNode;
}) {
  return (
    <header className="mb-3 flex min-h-9 flex-wrap items-center gap-x-3 gap-y-2">
      <h1 className="text-base font-semibold">{title}</h1>
      {about ? <p className="min-w-0 truncate text-xs text-muted">{about}</p> : null}
      <div className="ml-auto flex flex-wrap items-center gap-2">{children}</div>
    </header>
  );
}

export const headButton =
  "inline-flex items-center gap-1.5 rounded-md border border-line px-2.5 py-1.5 text-muted hover:bg-raised hover:text-ink";

const EditLink = () => (
  <Link to="." search={(old: object) => ({ ...old, edit: true }) as never} className={headButton}>
    <Pencil size={14} aria-hidden /> Edit
  </Link>
);

function Nothing({ isSaved }: { isSaved: boolean }) {
  const { tz } = useView();
  return (
    <Panel title={isSaved ? "No panels yet" : "Your events"} tz={tz}>
      {isSaved ? (
        <p className="py-8 text-center text-muted">Choose “Edit” to add the first one.</p>
      ) : (
        <NoEventsYet event="page_view" />
      )}
    </Panel>
  );
}

function Missing({ name }: { name: string }) {
  return (
    <div className="py-20 text-center">
      <h1 className="text-lg font-medium">There is no dashboard “{name}”</h1>
      <Link
        to="/dashboards"
        search={(old: object) => heldOf(old) as never}
        className="text-accent underline"
      >
        To all dashboards
      </Link>
    </div>
  );
}

const Corner = ({ panel }: { panel: BoardPanel }) => (
  <>
    <AlertOf panel={panel} />
    <Explore panel={panel} />
  </>
);

/** A link that opens a panel's query on the Explore page. */
export function Explore({ panel: { query, of, title, id } }: { panel: BoardPanel }) {
  const { view } = useView();
  if (!query) return null;
  const asked = namedBy(query);
  const groups = listOf(asked.group_by);
  const share = of && !groups.length ? shareOf(query, of) : null;
  const plain = { ...(asked.metric === "*" ? {} : { metric: asked.metric }), agg: wantedBy(asked) };
  const figures = asked.formula
    ? { formula: asked.formula, name: asked.name, unit: asked.unit }
    : plain;
  const search = {
    // Keep only the shared view, not an earlier Explore query.
    ...heldOf(view),
    // The panel's own settings take precedence over the page's.
    ...(asked.range ? { range: asked.range, from: undefined, to: undefined } : {}),
    ...(asked.compare && !view.compare ? { compare: asked.compare } : {}),
    ...(asked.running
      ? { running: asked.running === "total" ? "total" : Number(asked.running) }
      : {}),
    ...(share
      ? { formula: share, name: title || undefined, unit: "%" }
      : { ...figures, only: filtersOf(asked) }),
    ...(groups.length ? { group: groups } : {}),
  };
  return (
    <Link
      to="/explore"
      search={search as never}
      title="Open in Explore"
      aria-label={`Open ${title || id} in Explore`}
      className="rounded p-1 text-muted hover:bg-raised hover:text-ink"
    >
      <ChartSpline size={14} aria-hidden />
    </Link>
  );
}

/**
 * The default dashboard. Until somebody saves their own, it is generated from the incoming events.
 */
export const Overview = () => <BoardPage name={OVERVIEW} />;

/** `/dashboards/shop` */
export function NamedBoard() {
  const { name = "" } = useParams({ strict: false }) as { name?: string };
  return <BoardPage key={name} name={name} />;
}
