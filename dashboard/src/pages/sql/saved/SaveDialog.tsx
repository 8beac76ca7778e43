import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { useState } from "react";
import { curl } from "../../../api/client/session";
import { namedQueries, saveNamed } from "../../../api/sql";
import { Dialog } from "../../../components/Dialog";
import { CopyLine } from "../../../panels/states";
import { parametersOf } from "../edit/parameters";
import { titled, titleIn } from "./title";

const field = "rounded-md border border-line bg-transparent px-2.5 py-1.5 text-sm text-ink";

/** Saves a statement under a name, by which programs can run it. */
export default function SaveDialog({ text, onClose }: { text: string; onClose: () => void }) {
  const client = useQueryClient();
  const named = useQuery({ queryKey: ["named"], queryFn: ({ signal }) => namedQueries(signal) });
  const [title, setTitle] = useState(titleIn(text));
  const [typed, setName] = useState<string | null>(null);
  const name =
    typed ??
    title
      .toLowerCase()
      .replace(/[^a-z0-9]+/g, "_")
      .replace(/^_|_$/g, "")
      .slice(0, 60);
  const there = named.data?.data.find((one) => one.name === name);
  const save = useMutation({
    mutationFn: () => saveNamed(name, there?.version ?? null, titled(text, title)),
    onSettled: () => client.invalidateQueries({ queryKey: ["named"] }),
  });
  const open = parametersOf(text).filter(({ value }) => value === null);
  const query = open.map((one) => `${one.name}=…`).join("&");
  return (
    <Dialog label="Save the query" onClose={onClose}>
      <form
        className="flex flex-col gap-3 p-5"
        onSubmit={(event) => {
          event.preventDefault();
          save.mutate();
        }}
      >
        <h2 className="font-medium">Save the query</h2>
        <label className="flex flex-col gap-1 text-xs text-muted">
          Title
          <input
            className={field}
            required
            maxLength={120}
            placeholder="Sign-ups by hour"
            value={title}
            onChange={(event) => setTitle(event.target.value)}
          />
        </label>
        <label className="flex flex-col gap-1 text-xs text-muted">
          Name in its address
          <input
            className={`${field} font-mono`}
            required
            pattern="[A-Za-z0-9_\-]+"
            maxLength={80}
            value={name}
            onChange={(event) => setName(event.target.value)}
          />
        </label>
        <p role="alert" className="min-h-4 text-xs text-bad">
          {save.error?.message}
        </p>
        {save.isSuccess ? (
          <div className="flex flex-col gap-1 text-xs text-muted">
            <p role="status">
              It is saved. Programs ask for it like this, and with format=csv for a table:
            </p>
            <CopyLine
              text={`${curl()} '${window.location.origin}/v1/named/${name}${query ? `?${query}` : ""}'`}
            />
          </div>
        ) : null}
        <div className="flex gap-2">
          <button
            type="submit"
            disabled={save.isPending || name === ""}
            className="rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink disabled:opacity-40"
          >
            {there?.source === "saved" ? `Replace version ${there.version}` : "Save"}
          </button>
          <button
            type="button"
            onClick={onClose}
            className="rounded-md border border-line px-3 py-1.5 hover:bg-raised"
          >
            Close
          </button>
        </div>
      </form>
    </Dialog>
  );
}
