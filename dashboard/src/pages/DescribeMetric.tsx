import { useMutation, useQueryClient } from "@tanstack/react-query";
import { useState } from "react";
import { type DescribedMetric, describeMetric } from "../api/metrics/catalogue";
import { Dialog } from "../components/Dialog";

const FIELDS = [
  { name: "meaning", label: "What it counts, for people who did not define it", placeholder: "" },
  { name: "owner", label: "Whom to ask", placeholder: "checkout team" },
  { name: "unit", label: "What its values are in", placeholder: "EUR" },
] as const;

/** Edits the description of a metric. */
export function DescribeMetric({
  metric,
  onClose,
}: {
  metric: DescribedMetric;
  onClose: () => void;
}) {
  const client = useQueryClient();
  const { name, meaning, owner, unit } = metric;
  const [words, setWords] = useState({ meaning, owner, unit });
  const save = useMutation({
    mutationFn: () => describeMetric(name, words),
    onSuccess: async () => {
      await client.invalidateQueries({ queryKey: ["metrics in words"] });
      onClose();
    },
  });
  return (
    <Dialog label={`What ${name} means`} onClose={onClose}>
      <form
        className="flex flex-col gap-3 p-5"
        onSubmit={(event) => {
          event.preventDefault();
          save.mutate();
        }}
      >
        <h2 className="font-medium break-words">{name}</h2>
        {FIELDS.map((field) => (
          <label key={field.name} className="flex flex-col gap-1 text-xs text-muted">
            {field.label}
            <input
              className="rounded-md border border-line bg-surface px-2.5 py-1.5 text-sm text-ink"
              placeholder={field.placeholder}
              value={words[field.name]}
              onChange={(event) =>
                setWords((old) => ({ ...old, [field.name]: event.target.value }))
              }
            />
          </label>
        ))}
        <p role="alert" className="min-h-4 text-xs text-bad">
          {save.error?.message}
        </p>
        <div className="flex justify-end gap-2">
          <button
            type="button"
            className="rounded-md border border-line px-3 py-1.5 hover:bg-raised"
            onClick={onClose}
          >
            Cancel
          </button>
          <button
            type="submit"
            disabled={save.isPending}
            className="rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink disabled:opacity-40"
          >
            Save
          </button>
        </div>
      </form>
    </Dialog>
  );
}
