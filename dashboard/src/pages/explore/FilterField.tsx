// Adds a filter to the page: a dimension, an operator, and values that are suggested as one types.
import { type Condition, filterOf, type Likeness, type Row } from "@tallymesh/react";
import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { Command } from "cmdk";
import { Filter as FilterIcon } from "lucide-react";
import { Popover } from "radix-ui";
import { useDeferredValue, useId, useState } from "react";
import { reader } from "../../api/client/reader";
import { Picker } from "../../components/Picker";
import { short } from "../../lib/format";
import { timeOf, type View } from "../../search/view";
import { shownGroup } from "./question";

const HOW: { label: string; how: Likeness; isNot?: true; isBare?: true }[] = [
  { label: "is", how: "is" },
  { label: "is not", how: "is", isNot: true },
  { label: "contains", how: "contains" },
  { label: "does not contain", how: "contains", isNot: true },
  { label: "begins with", how: "begins" },
  { label: "does not begin with", how: "begins", isNot: true },
  { label: "ends with", how: "ends" },
  { label: "matches (regular expression)", how: "matches" },
  { label: "does not match", how: "matches", isNot: true },
  { label: "is set", how: "is", isNot: true, isBare: true },
  { label: "is not set", how: "is", isBare: true },
];
/** Values that are offered at once. */
const OFFERED_MAX = 12;

interface FilterFieldProps {
  /** The metric whose events supply the suggested values. */
  metric: string;
  dimensions: { value: string }[];
  view: View;
  tz: string;
  onAdd: (filter: string) => void;
  /** Makes the button a small icon with this name, for where there are several. */
  label?: string;
}

export function FilterField(props: FilterFieldProps) {
  const [isOpen, setOpen] = useState(false);
  return (
    <Popover.Root open={isOpen} onOpenChange={setOpen}>
      <Popover.Trigger asChild>
        {props.label ? (
          <button
            type="button"
            aria-label={props.label}
            title={props.label}
            className="rounded p-1 text-muted hover:bg-raised hover:text-ink"
          >
            <FilterIcon size={13} aria-hidden />
          </button>
        ) : (
          <button
            type="button"
            className="inline-flex items-center gap-1.5 rounded-md border border-line bg-surface px-2.5 py-1.5 hover:bg-raised"
          >
            <FilterIcon size={14} aria-hidden className="text-muted" /> Filter
          </button>
        )}
      </Popover.Trigger>
      <Popover.Content
        align="start"
        sideOffset={6}
        collisionPadding={12}
        aria-label="Add a filter"
        className="z-30 w-[min(26rem,calc(100vw-2rem))] rounded-lg border border-line bg-surface p-3 shadow-xl"
      >
        <Form
          {...props}
          onAdd={(filter) => {
            props.onAdd(filter);
            setOpen(false);
          }}
        />
      </Popover.Content>
    </Popover.Root>
  );
}

function Form({ metric, dimensions, view, tz, onAdd }: FilterFieldProps) {
  const [dimension, setDimension] = useState(
    dimensions.find((d) => d.value !== "event")?.value ?? "event",
  );
  const [at, setAt] = useState(0);
  const [text, setText] = useState("");
  const [anyCase, setAnyCase] = useState(false);
  const caseId = useId();
  const { how, isNot, isBare } = HOW[at] ?? { how: "is" as const };
  const typed = useDeferredValue(text.trim());
  // Match substrings case-insensitively: the user does not know the right case yet.
  const narrowed: Condition = { dimension, how: "contains", anyCase: true, values: [typed] };
  const offered = useQuery({
    queryKey: ["values", metric, dimension, typed, view, tz],
    queryFn: ({ signal }) =>
      reader.ask(
        {
          metric,
          ...timeOf(view),
          tz,
          groupBy: [dimension],
          filters: [...(view.filter ?? []), ...(typed ? [filterOf(narrowed)] : [])],
          order: "-value",
          limit: OFFERED_MAX,
        },
        { signal, isOld: true },
      ),
    enabled: !isBare && how !== "matches",
    placeholderData: keepPreviousData,
    retry: false,
  });
  const rows = isBare || how === "matches" ? [] : (offered.data?.data ?? []);
  const nameOf = (row: Row) => Object.values(row.group ?? {})[0] ?? null;
  // Typing `de` means `DE` if that is the value that exists.
  const isOffered =
    how === "is" && rows.some((row) => nameOf(row)?.toLowerCase() === text.trim().toLowerCase());
  const add = (value: string | null) => {
    const isAnyCase = anyCase && value !== null;
    onAdd(filterOf({ dimension, how, isNot, anyCase: isAnyCase, values: [value] }));
  };
  const field = "min-w-0 rounded-md border border-line bg-canvas px-2 py-1.5";
  const item =
    "flex cursor-pointer items-center gap-2 rounded-md px-2 py-1.5 data-[selected=true]:bg-raised";
  return (
    <div className="flex flex-col gap-2">
      <div className="flex gap-2">
        <Picker
          label="Dimension"
          shown={dimension}
          options={dimensions}
          selected={[dimension]}
          onToggle={setDimension}
          typedHint="a property that the latest events do not have"
        />
        <select
          aria-label="Condition"
          value={at}
          onChange={(e) => setAt(Number(e.target.value))}
          className={`${field} flex-1`}
        >
          {HOW.map((one, i) => (
            <option key={one.label} value={i}>
              {one.label}
            </option>
          ))}
        </select>
      </div>
      {isBare ? (
        <button
          type="button"
          onClick={() => add(null)}
          className="rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink"
        >
          Add
        </button>
      ) : (
        <Command shouldFilter={false} label="Value" className="flex flex-col gap-1">
          <Command.Input
            autoFocus
            value={text}
            onValueChange={setText}
            placeholder={how === "matches" ? "^/blog/[0-9]+$" : "Type a value"}
            className={`${field} w-full`}
          />
          <Command.List className="max-h-64 overflow-auto">
            {text.trim() && !isOffered ? (
              <Command.Item
                value={`typed ${text}`}
                className={item}
                onSelect={() => add(text.trim())}
              >
                <span className="min-w-0 flex-1 truncate">
                  {HOW[at]?.label} <strong className="font-medium">{text.trim()}</strong>
                </span>
                <kbd className="text-xs text-muted">Enter</kbd>
              </Command.Item>
            ) : null}
            {rows.map((row) => {
              const value = nameOf(row);
              // A missing value can only be matched with "is".
              if (value === null && how !== "is") return null;
              return (
                <Command.Item
                  key={JSON.stringify(value)}
                  value={`value ${JSON.stringify(value)}`}
                  className={item}
                  onSelect={() => add(value)}
                >
                  <span className="min-w-0 flex-1 truncate">{shownGroup(value)}</span>
                  <span className="tabular text-xs text-muted">{short(row.values.count)}</span>
                </Command.Item>
              );
            })}
          </Command.List>
          <label htmlFor={caseId} className="flex items-center gap-2 px-1 text-xs text-muted">
            <input
              id={caseId}
              type="checkbox"
              checked={anyCase}
              onChange={(e) => setAnyCase(e.target.checked)}
            />
            Ignore upper and lower case
          </label>
        </Command>
      )}
    </div>
  );
}
