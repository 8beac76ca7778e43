import { useQuery } from "@tanstack/react-query";
import { type Dashboard, dashboard } from "../../../api/dashboards";
import { Dialog } from "../../../components/Dialog";
import { moment } from "../../../lib/format";
import { Failed, Skeleton } from "../../../panels/states";
import { useView } from "../../../search/useView";
import { differences, merged } from "./difference";

interface ConflictProps {
  name: string;
  /** The version that the local edit started from. */
  base: Dashboard;
  mine: Dashboard;
  onClose: () => void;
  onTheirs: () => void;
  /** Saves the merged dashboard over the given version. */
  onMerged: (merged: Dashboard, version: number, theirs: Dashboard) => void;
}

const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised";

/** Shown when somebody else saved first: both changes side by side, and ways to resolve them. */
export function Conflict({ name, base, mine, onClose, onTheirs, onMerged }: ConflictProps) {
  const { tz } = useView();
  const newest = useQuery({
    queryKey: ["conflict", name],
    queryFn: () => dashboard(name),
    gcTime: 0,
  });
  return (
    <Dialog label="Changed meanwhile" onClose={onClose}>
      <div className="p-5">
        {newest.isError ? (
          <Failed error={newest.error} onRetry={() => void newest.refetch()} />
        ) : !newest.data ? (
          <Skeleton />
        ) : (
          <Both
            who={`${newest.data.by ?? "Somebody"}, ${moment(Date.parse(newest.data.changed), tz)}`}
            theirs={differences(base, newest.data.dashboard)}
            mine={differences(base, mine)}
            both={merged(base, mine, newest.data.dashboard).both}
          />
        )}
        <div className="mt-4 flex flex-wrap justify-end gap-2">
          <button type="button" className={button} onClick={onClose}>
            Go on editing
          </button>
          <button type="button" className={button} onClick={onTheirs}>
            Drop my changes
          </button>
          {newest.data ? (
            <button
              type="button"
              className="rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink"
              onClick={() => {
                const { dashboard: theirs, version } = newest.data;
                onMerged(merged(base, mine, theirs).dashboard, version, theirs);
              }}
            >
              Save both
            </button>
          ) : null}
        </div>
      </div>
    </Dialog>
  );
}

function Both({
  who,
  theirs,
  mine,
  both,
}: {
  who: string;
  theirs: string[];
  mine: string[];
  both: string[];
}) {
  const list = (title: string, items: string[]) => (
    <div>
      <h3 className="text-xs text-muted">{title}</h3>
      <ul aria-label={title} className="mt-1 list-disc pl-4">
        {(items.length ? items : ["changed nothing that shows"]).map((item) => (
          <li key={item}>{item}</li>
        ))}
      </ul>
    </div>
  );
  return (
    <>
      <h2 className="mb-3 font-medium">Somebody else saved this dashboard while you changed it</h2>
      <div className="grid grid-cols-2 gap-4">
        {list(who, theirs)}
        {list("You", mine)}
      </div>
      {both.length ? (
        <p className="mt-3 text-xs text-warn">
          Both of you changed {both.join(", ")}: yours would hold.
        </p>
      ) : null}
    </>
  );
}
