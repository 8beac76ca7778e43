import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { createKey, type Key, keys, type NewKey, revokeKey, rotateKey } from "../api/keys";
import { moment } from "../lib/format";
import { Panel } from "../panels/Panel";
import { CopyLine, Failed, Skeleton } from "../panels/states";
import { useView } from "../search/useView";

const POLL_MS = 10_000;
const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";
const field = "rounded-md border border-line bg-transparent px-2.5 py-1.5 text-ink";
const SCOPES = {
  ingest: "Send events",
  query: "Ask for numbers",
  admin: "Everything (an admin)",
} as const;

export function Keys() {
  const { tz } = useView();
  const client = useQueryClient();
  const list = useQuery({
    queryKey: ["keys"],
    queryFn: ({ signal }) => keys(signal),
    refetchInterval: POLL_MS,
  });
  const onSettled = () => client.invalidateQueries({ queryKey: ["keys"] });
  const create = useMutation({ mutationFn: createKey, onSettled });
  const rotate = useMutation({ mutationFn: rotateKey, onSettled });
  const revoke = useMutation({ mutationFn: revokeKey, onSettled });
  if (list.isError && !list.data)
    return <Failed error={list.error} onRetry={() => void list.refetch()} />;
  if (!list.data) return <Skeleton height="h-96" />;
  const error = create.error ?? rotate.error ?? revoke.error;
  const made = create.data ?? rotate.data;
  const isBusy = create.isPending || rotate.isPending || revoke.isPending;
  const begin = () => {
    for (const change of [create, rotate, revoke]) change.reset();
  };
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Keys</h1>
      <Panel
        title="New key"
        hint="The first one is an admin’s: from then on everybody needs one, here and in your apps"
        tz={tz}
      >
        <Create
          isBusy={isBusy}
          onCreate={(key) => {
            begin();
            create.mutate(key);
          }}
        />
        <p role="status" className="mt-2 min-h-5 text-xs break-words text-muted">
          {error ? error.message : made ? "This is the only time that the key is shown:" : ""}
        </p>
        {made && !error ? <CopyLine text={made.key} /> : null}
      </Panel>
      <Panel title="Keys" staleSinceMs={list.isError ? list.dataUpdatedAt : null} tz={tz}>
        {list.data.data.length === 0 ? (
          <p className="py-6 text-center text-muted">
            There are none: only the node's own machine is let in.
          </p>
        ) : (
          <div className="overflow-x-auto">
            <table aria-label="Keys" className="w-full text-left">
              <thead className="text-xs text-muted">
                <tr>
                  {["Key", "May", "Only", "Made", "Ends", "Last used here", "Change"].map(
                    (name) => (
                      <th key={name} scope="col" className="py-1 pr-4 font-normal">
                        {name}
                      </th>
                    ),
                  )}
                </tr>
              </thead>
              <tbody>
                {list.data.data.map((key) => (
                  <Line
                    key={key.id}
                    of={key}
                    tz={tz}
                    isBusy={isBusy}
                    onRotate={() => {
                      begin();
                      rotate.mutate(key.id);
                    }}
                    onRevoke={() => {
                      begin();
                      revoke.mutate(key.id);
                    }}
                  />
                ))}
              </tbody>
            </table>
          </div>
        )}
      </Panel>
    </div>
  );
}

const listed = (text: string) =>
  text
    .split(",")
    .map((part) => part.trim())
    .filter((part) => part);

function Create({ isBusy, onCreate }: { isBusy: boolean; onCreate: (key: NewKey) => void }) {
  const [scope, setScope] = useState<keyof typeof SCOPES>("ingest");
  const [said, setSaid] = useState({ name: "", names: "", origins: "", expires: "" });
  const input = (name: keyof typeof said, label: string, placeholder: string) => (
    <label className="flex flex-col gap-1 text-xs text-muted">
      {label}
      <input
        className={field}
        placeholder={placeholder}
        value={said[name]}
        onChange={(event) => setSaid((old) => ({ ...old, [name]: event.target.value }))}
      />
    </label>
  );
  return (
    <form
      aria-label="New key"
      className="flex flex-wrap items-end gap-3"
      onSubmit={(event) => {
        event.preventDefault();
        const isAdmin = scope === "admin";
        onCreate({
          name: said.name,
          scopes: [scope],
          events: scope === "ingest" ? listed(said.names) : [],
          metrics: scope === "query" ? listed(said.names) : [],
          origins: isAdmin ? [] : listed(said.origins),
          ...(/^\s*(never)?\s*$/i.test(said.expires) ? {} : { expires_in: said.expires.trim() }),
        });
      }}
    >
      {input("name", "What it is for", "shop")}
      <label className="flex flex-col gap-1 text-xs text-muted">
        It may
        <select
          className={field}
          value={scope}
          onChange={(event) => setScope(event.target.value as keyof typeof SCOPES)}
        >
          {Object.entries(SCOPES).map(([value, name]) => (
            <option key={value} value={value}>
              {name}
            </option>
          ))}
        </select>
      </label>
      {scope === "admin" ? null : (
        <>
          {input("names", scope === "ingest" ? "Only these events" : "Only these metrics", "any")}
          {input("origins", "Only from these pages", "https://shop.example")}
        </>
      )}
      {input("expires", "Ends after", "never, or 90d")}
      <button type="submit" disabled={isBusy} className={button}>
        Make it
      </button>
    </form>
  );
}

function Line(props: {
  of: Key;
  tz: string;
  isBusy: boolean;
  onRotate: () => void;
  onRevoke: () => void;
}) {
  const { of: key, tz, isBusy } = props;
  const [isSure, setSure] = useState(false);
  const only = [key.events, key.metrics, key.queries, key.filter, key.origins].flatMap(
    (names) => names ?? [],
  );
  const cell = (content: ReactNode) => <td className="py-1.5 pr-4 align-top">{content}</td>;
  const time = (at: string | null) => (at ? moment(Date.parse(at), tz) : "–");
  return (
    <tr className="border-t border-line">
      {cell(
        <>
          <span className="font-mono">{key.id}</span> {key.name}
          {key.tenant === "default" ? null : (
            <span className="block text-xs text-muted">{key.tenant}</span>
          )}
        </>,
      )}
      {cell(key.scopes.join(", "))}
      {cell([...only, ...(key.rate ? [`${key.rate} a second`] : [])].join(", ") || "–")}
      {cell(time(key.created))}
      {cell(key.expired ? "has ended" : time(key.expires))}
      {cell(time(key.last_used))}
      {cell(
        <span className="flex gap-2">
          <button type="button" disabled={isBusy} className={button} onClick={props.onRotate}>
            Replace
          </button>
          <button
            type="button"
            disabled={isBusy}
            className={button}
            onClick={() => (isSure ? props.onRevoke() : setSure(true))}
            onBlur={() => setSure(false)}
          >
            {isSure ? "Revoke it now" : "Revoke"}
          </button>
        </span>,
      )}
    </tr>
  );
}
