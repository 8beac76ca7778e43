import { useMutation, useQueryClient } from "@tanstack/react-query";
import { Trash2 } from "lucide-react";
import { useState } from "react";
import { addAnnotation, removeAnnotation } from "../api/annotations";
import { curl } from "../api/client/session";
import { Dialog } from "../components/Dialog";
import { moment } from "../lib/format";
import { momentOf, wallClock } from "../lib/zone";
import { CopyLine } from "../panels/states";
import type { Note } from "./notes";

interface NotesProps {
  /** The notes that the chart shows. */
  notes: Note[];
  /** The default time of a new note. */
  atMs: number;
  tz: string;
  onClose: () => void;
}

/** A dialog for adding notes, which appear on every chart. */
export default function NotesDialog({ notes, atMs, tz, onClose }: NotesProps) {
  const client = useQueryClient();
  const [text, setText] = useState("");
  const [at, setAt] = useState(wallClock(atMs, tz));
  const onSettled = () => client.invalidateQueries({ queryKey: ["annotations"] });
  const add = useMutation({ mutationFn: addAnnotation, onSettled, onSuccess: onClose });
  const remove = useMutation({ mutationFn: removeAnnotation, onSettled });
  const time = momentOf(at, tz);
  const field = "rounded-md border border-line bg-transparent px-2.5 py-1.5 text-sm text-ink";
  const error = add.error ?? remove.error;
  return (
    <Dialog label="Notes on charts" onClose={onClose}>
      <form
        className="flex flex-col gap-3 p-5"
        onSubmit={(event) => {
          event.preventDefault();
          if (time !== null) add.mutate({ text, at: new Date(time).toISOString() });
        }}
      >
        <h2 className="font-medium">What happened?</h2>
        <label className="flex flex-col gap-1 text-xs text-muted">
          Every chart shows it
          <input
            className={field}
            required
            autoFocus
            maxLength={300}
            placeholder="release 4.2"
            value={text}
            onChange={(event) => setText(event.target.value)}
          />
        </label>
        <label className="flex flex-col gap-1 text-xs text-muted">
          When, in {tz}
          <input
            type="datetime-local"
            className={field}
            required
            value={at}
            onChange={(event) => setAt(event.target.value)}
          />
        </label>
        <p role="alert" className="min-h-4 text-xs text-bad">
          {error?.message}
        </p>
        <button
          type="submit"
          disabled={add.isPending || time === null}
          className="self-start rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink disabled:opacity-40"
        >
          Add the note
        </button>
        {notes.length ? (
          <ul
            aria-label="Notes of this time"
            className="max-h-40 overflow-y-auto border-t border-line pt-2"
          >
            {notes.map((note) => (
              <li key={note.id} className="flex items-center gap-2 py-1">
                <span className="min-w-0 flex-1">
                  {note.link ? (
                    <a
                      href={note.link}
                      target="_blank"
                      rel="noreferrer"
                      className="text-accent underline"
                    >
                      {note.text}
                    </a>
                  ) : (
                    note.text
                  )}
                  <span className="block text-xs text-muted">{moment(note.atMs, tz)}</span>
                </span>
                <button
                  type="button"
                  aria-label={`Remove the note ${note.text}`}
                  className="rounded p-1.5 text-muted hover:bg-raised hover:text-ink"
                  onClick={() => remove.mutate(note.id)}
                >
                  <Trash2 size={14} aria-hidden />
                </button>
              </li>
            ))}
          </ul>
        ) : null}
        <div className="text-xs text-muted">
          <p className="mb-1">From a script that deploys:</p>
          <CopyLine
            text={`${curl()} ${window.location.origin}/v1/annotations -d '{"text":"release 4.2"}'`}
          />
        </div>
      </form>
    </Dialog>
  );
}
