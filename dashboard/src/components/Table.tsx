import type { ReactNode } from "react";

interface Column {
  name: string;
  /** Numbers are right-aligned. */
  isNumber?: boolean;
  /** The column name is only for screen readers. */
  isNameless?: boolean;
}

interface TableProps {
  name: string;
  /** Describes the contents for users who scroll by keyboard. */
  of: string;
  columns: Column[];
  /** The table is the page's main content, so its height is not limited. */
  isWhole?: boolean;
  /** Rows of `Cell`s. */
  children: ReactNode;
}

/** A table that scrolls within its panel. */
export function Table({ name, of, columns, isWhole = false, children }: TableProps) {
  return (
    <section
      aria-label={`Table of ${of}`}
      className={`overflow-auto ${isWhole ? "" : "max-h-80"}`}
      tabIndex={0}
    >
      <table className="w-full text-left" aria-label={name}>
        <thead className="text-xs text-muted">
          <tr>
            {columns.map((column) => (
              <th
                key={column.name}
                scope="col"
                className={`pr-4 pb-1 font-normal ${column.isNumber ? "text-right" : ""}`}
              >
                {column.isNameless ? <span className="sr-only">{column.name}</span> : column.name}
              </th>
            ))}
          </tr>
        </thead>
        <tbody className="divide-y divide-line">{children}</tbody>
      </table>
    </section>
  );
}

export function Cell({ className = "", children }: { className?: string; children: ReactNode }) {
  return <td className={`py-1 pr-4 align-top ${className}`}>{children}</td>;
}
