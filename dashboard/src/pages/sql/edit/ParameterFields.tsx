import type { Parameter } from "./parameters";

interface ParameterFieldsProps {
  parameters: Parameter[];
  said: Record<string, string>;
  onChange: (name: string, value: string) => void;
  onRun: () => void;
}

/** An input field for each parameter of the statement. */
export function ParameterFields({ parameters, said, onChange, onRun }: ParameterFieldsProps) {
  if (parameters.length === 0) return null;
  return (
    <form
      aria-label="Parameters"
      className="mt-3 flex flex-wrap gap-3"
      onSubmit={(event) => {
        event.preventDefault();
        onRun();
      }}
    >
      {parameters.map(({ name, type, value, about }) => (
        <label
          key={name}
          className="flex flex-col gap-1 text-xs text-muted"
          title={about || undefined}
        >
          {name}
          <input
            className="w-44 rounded-md border border-line bg-transparent px-2.5 py-1.5 text-sm text-ink"
            inputMode={type === "integer" || type === "number" ? "decimal" : "text"}
            placeholder={value ?? type}
            value={said[name] ?? ""}
            onChange={(event) => onChange(name, event.target.value)}
          />
        </label>
      ))}
      {/* Enter in one of the fields runs it. */}
      <button type="submit" className="sr-only">
        Run with these values
      </button>
    </form>
  );
}
