import type { SqlSchema } from "../../../api/sql";
import { count } from "../../../lib/format";
import { Panel } from "../../../panels/Panel";

/** Lists the tables that can be queried. */
export function Tables({ schema, tz }: { schema: SqlSchema; tz: string }) {
  return (
    <Panel title="Tables" tz={tz}>
      <ul className="flex flex-col gap-1">
        {schema.tables.map(({ name, about, columns }) => (
          <li key={name}>
            <details>
              <summary className="cursor-pointer rounded px-1 py-0.5 hover:bg-raised">
                <code className="font-mono">{name}</code>{" "}
                <span className="text-xs text-muted">
                  {about ? `${about} · ` : ""}
                  {count(columns.length, "column")}
                </span>
              </summary>
              <dl className="grid gap-x-6 gap-y-1 py-2 pl-5 text-xs sm:grid-cols-[auto_auto_1fr]">
                {columns.map((column) => (
                  <div key={column.name} className="contents">
                    <dt className="font-mono">{column.name}</dt>
                    <dd className="text-muted">{column.type}</dd>
                    <dd className="text-muted max-sm:mb-2">{column.about}</dd>
                  </div>
                ))}
              </dl>
            </details>
          </li>
        ))}
      </ul>
    </Panel>
  );
}
