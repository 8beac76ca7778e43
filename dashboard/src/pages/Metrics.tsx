import { useQuery } from "@tanstack/react-query";
import { Link, useLocation } from "@tanstack/react-router";
import { Pencil } from "lucide-react";
import { useEffect, useState } from "react";
import { catalogue, type DescribedMetric } from "../api/metrics/catalogue";
import { IncidentsOf } from "../charts/IncidentLinks";
import { Cell, Table } from "../components/Table";
import { moment } from "../lib/format";
import { Panel } from "../panels/Panel";
import { CopyLine, Failed, Skeleton } from "../panels/states";
import { useView } from "../search/useView";
import { heldOf } from "../search/view";
import { AlertMe } from "./alerts/AlertMe";
import { DescribeMetric } from "./DescribeMetric";

const POLL_MS = 30_000;

/** What each metric means, whose it is and who uses it; the title of every panel leads here. */
export function Metrics() {
  const { tz } = useView();
  const wanted = useLocation({ select: ({ hash }) => hash });
  const [word, setWord] = useState("");
  const [described, setDescribed] = useState<DescribedMetric | null>(null);
  const list = useQuery({
    queryKey: ["metrics in words"],
    queryFn: ({ signal }) => catalogue(signal),
    refetchInterval: POLL_MS,
  });
  const isThere = list.data !== undefined;
  useEffect(() => {
    if (isThere && wanted) document.getElementById(wanted)?.scrollIntoView({ block: "center" });
  }, [isThere, wanted]);
  if (list.isError && !list.data)
    return <Failed error={list.error} onRetry={() => void list.refetch()} />;
  if (!list.data) return <Skeleton height="h-96" />;
  const all = list.data.data;
  const found = all.filter((metric) => textOf(metric).includes(word.trim().toLowerCase()));
  const first = all.find((metric) => metric.owner === "");
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Metrics</h1>
      <Panel
        title="Metrics"
        hint="What can be asked for, what it means, whose it is and who uses it"
        staleSinceMs={list.isError ? list.dataUpdatedAt : null}
        tz={tz}
        actions={
          <input
            type="search"
            aria-label="Find a metric"
            placeholder="Find"
            value={word}
            onChange={(event) => setWord(event.target.value)}
            className="w-40 rounded-md border border-line bg-surface px-2 py-1 text-xs"
          />
        }
      >
        {found.length === 0 ? (
          <p className="py-6 text-center text-muted">
            {all.length === 0
              ? "Each event name has one as soon as events come."
              : "None has that in its name or words."}
          </p>
        ) : (
          <Table
            name="Metrics"
            of="metrics"
            isWhole
            columns={[
              { name: "Metric" },
              { name: "Means" },
              { name: "Owner" },
              { name: "Unit" },
              { name: "Used by" },
              { name: "Last change" },
              { name: "Say what it means", isNameless: true },
            ]}
          >
            {found.map((metric) => (
              <Line
                key={metric.name}
                metric={metric}
                isWanted={metric.name === wanted}
                tz={tz}
                onDescribe={setDescribed}
              />
            ))}
          </Table>
        )}
      </Panel>
      {described ? <DescribeMetric metric={described} onClose={() => setDescribed(null)} /> : null}
      {first ? (
        <Panel
          title="In Git"
          hint="What they mean can lie in a file beside the code that sends the events"
          tz={tz}
        >
          <pre className="mb-3 overflow-auto text-xs text-muted" tabIndex={0}>
            {`[[metrics]]\nname = ${JSON.stringify(first.name)}\ndescription = "…"\nowner = "…"`}
          </pre>
          <CopyLine text="tallymesh metrics apply metrics.toml --dry-run" />
        </Panel>
      ) : null}
    </div>
  );
}

const textOf = ({ name, meaning, owner }: DescribedMetric) =>
  `${name} ${meaning} ${owner}`.toLowerCase();

interface LineProps {
  metric: DescribedMetric;
  isWanted: boolean;
  tz: string;
  onDescribe: (metric: DescribedMetric) => void;
}

function Line({ metric, isWanted, tz, onDescribe }: LineProps) {
  const { name, meaning, owner, unit, events, filter, used_by, changed } = metric;
  return (
    <tr id={name} className={isWanted ? "bg-raised" : ""} aria-current={isWanted || undefined}>
      <Cell className="break-all">
        <Link
          to="/explore"
          search={(old) => ({ ...heldOf(old), metric: name }) as never}
          className="underline"
        >
          {name}
        </Link>
        <AlertMe question={{ metric: name }} title={name} />
        <IncidentsOf metric={name} tz={tz} />
      </Cell>
      <Cell>
        {meaning || (events.length ? "" : "Every event of this name")}
        {events.length ? (
          <span className="block text-xs text-muted">
            Counts {events.join(", ")}
            {filter.length ? ` where ${filter.join(" and ")}` : ""}
          </span>
        ) : null}
      </Cell>
      <Cell>{owner || "–"}</Cell>
      <Cell>{unit || "–"}</Cell>
      <Cell>
        {used_by.length === 0 ? (
          "–"
        ) : (
          <ul>
            {used_by.map((user) => (
              <li key={`${user.kind} ${user.name}`}>
                <Link
                  to={(user.kind === "alert" ? "/alerts" : `/dashboards/${user.name}`) as string}
                  search={(old: object) =>
                    ({
                      ...heldOf(old),
                      ...(user.kind === "alert" ? { rule: user.name } : {}),
                    }) as never
                  }
                  className="underline"
                >
                  {user.title}
                </Link>
              </li>
            ))}
          </ul>
        )}
      </Cell>
      <Cell className="whitespace-nowrap">
        {changed ? moment(Date.parse(changed.at), tz) : "–"}
        {changed?.by ? <span className="block text-xs text-muted">{changed.by}</span> : null}
      </Cell>
      <Cell>
        <button
          type="button"
          aria-label={`Say what ${name} means`}
          title="Say what it means"
          className="rounded-md p-1.5 text-muted hover:bg-raised hover:text-ink"
          onClick={() => onDescribe(metric)}
        >
          <Pencil size={14} aria-hidden />
        </button>
      </Cell>
    </tr>
  );
}
