import { conditionOf } from "@tallymesh/react";
import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { defaultStringifySearch, Link } from "@tanstack/react-router";
import { useState } from "react";
import { authorization } from "../../api/client/session";
import { type Dashboard, saveDashboard } from "../../api/dashboards";
import { createKey, keys, revokeKey, whoAmI } from "../../api/keys";
import { Dialog } from "../../components/Dialog";
import { moment } from "../../lib/format";
import { CopyLine, Failed, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { heldOf } from "../../search/view";

interface ShareProps {
  name: string;
  /** The variables above the panels: a link allows no other filters. */
  variables: Dashboard["variables"];
  /** The dashboard to save first; null if it is already saved. */
  unsaved: Dashboard | null;
  onClose: () => void;
}

const ENDS = {
  "1d": "a day",
  "7d": "a week",
  "30d": "a month",
  "365d": "a year",
  "": "no end",
} as const;
const KEY = (name: string) => `dashboard:${name}`;

/** Creates a link that shows only this dashboard, until the link expires. */
export default function Share({ name, variables = [], unsaved, onClose }: ShareProps) {
  const { tz, view } = useView();
  const client = useQueryClient();
  const [ends, setEnds] = useState<keyof typeof ENDS>("7d");
  const me = useQuery({ queryKey: ["whoami"], queryFn: () => whoAmI(authorization()) });
  const made = useQuery({
    queryKey: ["keys"],
    queryFn: ({ signal }) => keys(signal),
    enabled: me.data?.needs_key === true && me.data.scopes.includes("admin"),
  });
  const onSettled = () => client.invalidateQueries({ queryKey: ["keys"] });
  const create = useMutation({
    mutationFn: async () => {
      if (unsaved) {
        // Update the cache at once, so that the page behind this dialog keeps showing the
        // dashboard.
        client.setQueryData(["dashboard", name], await saveDashboard(name, 0, unsaved));
        await client.invalidateQueries({ queryKey: ["dashboards"] });
      }
      return createKey({
        name: `link to ${name}`,
        scopes: ["query"],
        events: [],
        metrics: [],
        origins: [],
        queries: [KEY(name)],
        ...(ends ? { expires_in: ends } : {}),
      });
    },
    onSettled,
  });
  const revoke = useMutation({ mutationFn: revokeKey, onSettled });
  // A link may only choose among the values of its variables.
  const chosen = view.filter?.filter((filter) => {
    const { dimension, how, anyCase } = conditionOf(filter);
    return how === "is" && !anyCase && variables.some((one) => one.dimension === dimension);
  });
  const search = defaultStringifySearch({
    ...heldOf(view),
    filter: chosen?.length ? chosen : undefined,
    board: name,
  });
  const isHere = /^(localhost|127\.|\[::1\])/.test(window.location.hostname);
  const address = `${window.location.origin}/show${search}`;
  const links = (made.data?.data ?? []).filter(
    ({ queries, expired }) => queries?.includes(KEY(name)) && !expired,
  );
  const frame = (link: string) =>
    `<iframe src="${link}" width="100%" height="800" style="border:0"></iframe>`;
  const error = create.error ?? revoke.error;
  return (
    <Dialog label="Share" onClose={onClose}>
      <div className="flex flex-col gap-3 p-5">
        <h2 className="font-medium">Share this dashboard</h2>
        {me.isError ? (
          <Failed error={me.error} onRetry={() => void me.refetch()} />
        ) : !me.data ? (
          <Skeleton />
        ) : !me.data.needs_key ? (
          <>
            <CopyLine text={address} />
            <p className="text-xs text-muted">
              This node asks for no key, and only its own machine gets in. To share with others,
              make a key for{" "}
              <Link to="/keys" className="text-accent underline">
                Everything
              </Link>{" "}
              first: then you get links here that end when you say so.
            </p>
          </>
        ) : !me.data.scopes.includes("admin") ? (
          <>
            <CopyLine text={address} />
            <p className="text-xs text-muted">
              For colleagues who can log in. An admin makes links for everybody else.
            </p>
          </>
        ) : create.data ? (
          <>
            <p className="text-xs text-muted">
              Whoever has this link sees this dashboard, over any time, and nothing else. It is
              shown this once.
              {isHere
                ? " It begins with an address that only this machine knows: open this page by the one that others use, and make the link there."
                : ""}
            </p>
            <CopyLine text={`${address}#key=${create.data.key}`} />
            <p className="text-xs text-muted">
              In another page, whose address is among the node's <code>http.cors_origins</code>:
            </p>
            <CopyLine text={frame(`${address}#key=${create.data.key}`)} />
          </>
        ) : (
          <form
            className="flex items-end gap-3"
            onSubmit={(event) => {
              event.preventDefault();
              create.mutate();
            }}
          >
            <label className="flex flex-col gap-1 text-xs text-muted">
              It works for
              <select
                className="rounded-md border border-line bg-surface px-2.5 py-1.5 text-sm text-ink"
                value={ends}
                onChange={(event) => setEnds(event.target.value as keyof typeof ENDS)}
              >
                {Object.entries(ENDS).map(([value, text]) => (
                  <option key={value} value={value}>
                    {text}
                  </option>
                ))}
              </select>
            </label>
            <button
              type="submit"
              disabled={create.isPending}
              className="rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink disabled:opacity-40"
            >
              Make a link
            </button>
          </form>
        )}
        {error ? (
          <p role="alert" className="text-xs text-bad">
            {error.message}
          </p>
        ) : null}
        {links.length ? (
          <ul aria-label="Links that work" className="border-t border-line pt-2">
            {links.map((link) => (
              <li key={link.id} className="flex items-center gap-3 py-1 text-xs">
                <span className="min-w-0 flex-1">
                  Made {moment(Date.parse(link.created), tz)},{" "}
                  {link.expires ? `ends ${moment(Date.parse(link.expires), tz)}` : "does not end"}
                </span>
                <button
                  type="button"
                  disabled={revoke.isPending}
                  className="rounded-md border border-line px-2 py-1 hover:bg-raised"
                  onClick={() => revoke.mutate(link.id)}
                >
                  End it now
                </button>
              </li>
            ))}
          </ul>
        ) : null}
      </div>
    </Dialog>
  );
}
