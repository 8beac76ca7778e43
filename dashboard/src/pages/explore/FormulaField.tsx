// The input field for a formula; metric names are suggested as one types.
import { type FormEvent, useId, useRef, useState } from "react";
import { nameInFormula, type Question } from "./question";

/** Names that are offered at once. */
const OFFERED_MAX = 8;
const UNITS = ["", "%", "€", "$", "ms", "s"];

/** Returns the partly typed name before the cursor, and where it begins. */
export function wordBefore(text: string, cursor: number): { start: number; word: string } {
  const word = /(?:"[^"]*|[\p{L}_][\p{L}\p{N}_.]*)$/u.exec(text.slice(0, cursor))?.[0] ?? "";
  return { start: cursor - word.length, word: word.replace(/^"/, "") };
}

export function FormulaField({
  question,
  metrics,
  onChange,
}: {
  question: Question;
  metrics: string[];
  onChange: (change: {
    formula?: string;
    name?: string | undefined;
    unit?: string | undefined;
  }) => void;
}) {
  const input = useRef<HTMLInputElement>(null);
  const listId = useId();
  const [text, setText] = useState(question.formula ?? "");
  const [cursor, setCursor] = useState(text.length);
  const [active, setActive] = useState(-1);
  const [isOpen, setOpen] = useState(false);
  const { start, word } = wordBefore(text, cursor);
  const wanted = word.toLowerCase();
  const found = wanted
    ? metrics
        .filter((name) => name.toLowerCase().includes(wanted) && name !== word)
        .slice(0, OFFERED_MAX)
    : [];
  const isOffering = isOpen && found.length > 0;
  const take = (name: string) => {
    const written = nameInFormula(name);
    setText(text.slice(0, start) + written + text.slice(cursor));
    const end = start + written.length;
    setCursor(end);
    setActive(-1);
    setOpen(false);
    requestAnimationFrame(() => {
      input.current?.focus();
      input.current?.setSelectionRange(end, end);
    });
  };
  const submit = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    setOpen(false);
    const said = new FormData(event.currentTarget);
    const of = (name: string) => String(said.get(name) ?? "").trim() || undefined;
    onChange({ formula: text.trim(), name: of("name"), unit: of("unit") });
  };
  const field = "rounded-md border border-line bg-surface px-2.5 py-1.5";
  return (
    <form onSubmit={submit} className="flex min-w-0 flex-1 flex-wrap items-center gap-2">
      <div className="relative min-w-64 flex-1">
        <input
          ref={input}
          role="combobox"
          aria-label="Formula"
          aria-expanded={isOffering}
          aria-controls={listId}
          aria-activedescendant={isOffering && active >= 0 ? `${listId}-${active}` : undefined}
          autoComplete="off"
          spellCheck={false}
          maxLength={1_000}
          placeholder="signup_completed / signup_started"
          value={text}
          className={`${field} w-full font-mono text-xs leading-5`}
          onChange={(e) => {
            setText(e.target.value);
            setCursor(e.target.selectionStart ?? e.target.value.length);
            setActive(-1);
            setOpen(true);
          }}
          onSelect={(e) => setCursor(e.currentTarget.selectionStart ?? 0)}
          onBlur={() => setOpen(false)}
          onKeyDown={(e) => {
            if (!isOffering) return;
            if (e.key === "ArrowDown" || e.key === "ArrowUp") {
              e.preventDefault();
              const by = e.key === "ArrowDown" ? 1 : -1;
              setActive((active + by + found.length) % found.length);
            } else if (e.key === "Escape") {
              e.stopPropagation();
              setOpen(false);
            } else if ((e.key === "Enter" && active >= 0) || e.key === "Tab") {
              e.preventDefault();
              take(found[Math.max(active, 0)] ?? "");
            }
          }}
        />
        <div
          id={listId}
          role="listbox"
          aria-label="Metrics"
          hidden={!isOffering}
          className="absolute z-30 mt-1 w-full max-w-md rounded-lg border border-line bg-surface p-1 shadow-xl"
        >
          {found.map((name, i) => (
            <div
              key={name}
              id={`${listId}-${i}`}
              role="option"
              tabIndex={-1}
              aria-selected={i === active}
              className={`cursor-pointer truncate rounded-md px-2 py-1.5 ${i === active ? "bg-raised" : "hover:bg-raised"}`}
              // Mouse down fires before the field loses focus.
              onMouseDown={(e) => {
                e.preventDefault();
                take(name);
              }}
            >
              {name}
            </div>
          ))}
        </div>
      </div>
      <input
        name="name"
        aria-label="Name of the value"
        placeholder="Name"
        maxLength={100}
        defaultValue={question.name ?? ""}
        className={`${field} w-32`}
      />
      <select name="unit" aria-label="Unit" defaultValue={question.unit ?? ""} className={field}>
        {[...new Set([...UNITS, question.unit ?? ""])].map((unit) => (
          <option key={unit} value={unit}>
            {unit || "no unit"}
          </option>
        ))}
      </select>
      <button
        type="submit"
        className="rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink"
      >
        Show
      </button>
    </form>
  );
}
