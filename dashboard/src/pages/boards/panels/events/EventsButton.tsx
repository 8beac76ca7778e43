import { List } from "lucide-react";

/** Opens the events behind the row that it ends. */
export function EventsButton({ name, onClick }: { name: string; onClick: () => void }) {
  return (
    <button
      type="button"
      title={`The events behind ${name}`}
      aria-label={`The events behind ${name}`}
      onClick={onClick}
      className="flex max-h-10 w-7 shrink-0 items-center justify-center rounded-md text-muted hover:bg-raised hover:text-ink"
    >
      <List size={14} aria-hidden />
    </button>
  );
}
