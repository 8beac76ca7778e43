import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { restoreDashboard, versionsOf } from "../../../api/dashboards";
import { Dialog } from "../../../components/Dialog";
import { count, moment } from "../../../lib/format";
import { Failed, Skeleton } from "../../../panels/states";
import { useView } from "../../../search/useView";

/** Lists earlier versions. Restoring one keeps all later versions. */
export function Versions({
  name,
  onClose,
  onRestored,
}: {
  name: string;
  onClose: () => void;
  onRestored: () => void;
}) {
  const { tz } = useView();
  const client = useQueryClient();
  const versions = useQuery({
    queryKey: ["versions", name],
    queryFn: ({ signal }) => versionsOf(name, signal),
  });
  const restore = useMutation({
    mutationFn: (version: number) => restoreDashboard(name, version),
    onSuccess: async (held) => {
      client.setQueryData(["dashboard", name], held);
      await client.invalidateQueries({ queryKey: ["dashboards"] });
      onRestored();
    },
  });
  return (
    <Dialog label="Versions" onClose={onClose}>
      <div className="p-5">
        <h2 className="mb-3 font-medium">Versions</h2>
        {versions.isError ? (
          <Failed error={versions.error} onRetry={() => void versions.refetch()} />
        ) : !versions.data ? (
          <Skeleton />
        ) : (
          <ol aria-label="Versions, the newest first" className="max-h-[50vh] overflow-y-auto">
            {versions.data.data.map((one, i) => (
              <li key={one.version} className="flex items-center gap-3 border-t border-line py-2">
                <span className="min-w-0 flex-1">
                  {moment(Date.parse(one.changed), tz)}
                  <span className="block truncate text-xs text-muted">
                    {one.by ?? "Somebody"} · {one.title}, {count(one.panels, "panel")}
                  </span>
                </span>
                {i === 0 ? (
                  <span className="text-xs text-muted">as it is now</span>
                ) : (
                  <button
                    type="button"
                    disabled={restore.isPending}
                    className="rounded-md border border-line px-2.5 py-1 hover:bg-raised disabled:opacity-40"
                    onClick={() => restore.mutate(one.version)}
                  >
                    Go back to it
                  </button>
                )}
              </li>
            ))}
          </ol>
        )}
        {restore.error ? <p className="mt-2 text-xs text-bad">{restore.error.message}</p> : null}
      </div>
    </Dialog>
  );
}
