import { useMutation, useQuery, useQueryClient } from "@tanstack/react-query";
import { useNavigate, useSearch } from "@tanstack/react-router";
import { Fragment, useEffect, useState } from "react";
import {
  type Alert,
  alerts,
  channels,
  type Incident,
  incidents,
  lift,
  removeAlert,
  type Silence,
  silence,
  silences,
  templates,
} from "../../api/alerts";
import { allMetrics } from "../../api/metrics/metrics";
import { Cell, Table } from "../../components/Table";
import { count, moment, soon } from "../../lib/format";
import { Panel } from "../../panels/Panel";
import { Failed, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { viewSchema } from "../../search/view";
import { Channels } from "./channels/Channels";
import { Deliveries } from "./channels/Deliveries";
import { type AlertSearch, type Draft, draftFrom, draftOf, inWords, NEW } from "./edit/draft";
import { Editor } from "./edit/Editor";
import { Causes } from "./incidents/Causes";
import { Trial } from "./trial/Trial";

const POLL_MS = 10_000;
const button = "rounded-md border border-line px-3 py-1.5 hover:bg-raised disabled:opacity-40";
/** The durations for which an alert can be silenced. */
const SILENCES = {
  "1h": "for an hour",
  "4h": "for 4 hours",
  "1d": "for a day",
  "1w": "for a week",
  "": "until I end it",
} as const;
const STATES = {
  ok: { text: "All is well", color: "text-good" },
  pending: { text: "Holds, but not for long enough yet", color: "text-warn" },
  firing: { text: "Firing", color: "text-bad" },
  silenced: { text: "Firing, and silenced", color: "text-warn" },
  unknown: { text: "Cannot be judged", color: "text-warn" },
} as const;
/** Marks an alert without enough history to compare with. A fixed limit would work at once. */
const YOUNG = "it cannot be judged yet: it needs ";
/** `Needs a day of history` */
const youngOf = ({ troubles }: Alert): string | undefined =>
  troubles
    .find((trouble) => trouble.startsWith(YOUNG))
    ?.slice(YOUNG.length)
    .replace(/^(.*) to compare with$/, "Needs $1");

export function Alerts() {
  const { tz } = useView();
  const search = useSearch({ strict: false }) as AlertSearch;
  const navigate = useNavigate();
  const [draft, setDraft] = useState<Draft | null>(() => draftFrom(search));
  const isBrought = draftFrom(search) !== null;
  useEffect(() => {
    // The form now holds the query. Left in the URL, it would carry over to other pages that also
    // take a metric.
    if (isBrought)
      void navigate({
        to: "/alerts",
        search: (old) => viewSchema.parse(old) as never,
        replace: true,
      });
  }, [isBrought, navigate]);
  const rules = useQuery({
    queryKey: ["alerts", "rules"],
    queryFn: ({ signal }) => alerts(signal),
    refetchInterval: POLL_MS,
  });
  const found = useQuery({
    queryKey: ["alerts", "incidents"],
    queryFn: ({ signal }) => incidents(signal),
    refetchInterval: POLL_MS,
  });
  const told = useQuery({
    queryKey: ["alerts", "channels"],
    queryFn: ({ signal }) => channels(signal),
    refetchInterval: POLL_MS,
  });
  const quiet = useQuery({
    queryKey: ["alerts", "silences"],
    queryFn: ({ signal }) => silences(signal),
    refetchInterval: POLL_MS,
  });
  const names = useQuery({ queryKey: ["catalogue"], queryFn: ({ signal }) => allMetrics(signal) });
  const ready = useQuery({
    queryKey: ["alert templates"],
    queryFn: ({ signal }) => templates(signal),
    staleTime: Number.POSITIVE_INFINITY,
  });
  if (rules.isError && !rules.data)
    return <Failed error={rules.error} onRetry={() => void rules.refetch()} />;
  if (!rules.data) return <Skeleton height="h-96" />;
  const list = rules.data.data;
  const metrics = (names.data?.metrics ?? []).map((metric) => metric.name);
  const done = () => setDraft(null);
  /** Templates that fit this product's events come first. */
  const fitting = (ready.data?.data ?? []).flatMap((template) =>
    template.rules.filter(
      ({ name, rule }) =>
        metrics.includes(rule.query.metric) && !list.some((alert) => alert.name === name),
    ),
  );
  const offered = fitting
    .filter(({ name }, i) => fitting.findIndex((other) => other.name === name) === i)
    .slice(0, 6);
  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">Alerts</h1>
      {draft ? (
        <Panel title={draft.version === null ? "New alert" : draft.name} tz={tz}>
          <Editor
            draft={draft}
            onChange={setDraft}
            onDone={done}
            metrics={metrics}
            channels={told.data?.data ?? []}
            hasMail={told.data?.mail ?? false}
            taken={list.map(({ name }) => name)}
            tz={tz}
          />
        </Panel>
      ) : null}
      <Panel
        title="Alerts"
        hint="Judged every minute"
        staleSinceMs={rules.isError ? rules.dataUpdatedAt : null}
        tz={tz}
        actions={
          draft ? null : (
            <button type="button" className={button} onClick={() => setDraft(NEW)}>
              New alert
            </button>
          )
        }
      >
        <AllSilenced by={quiet.data?.data.filter(({ rule }) => rule === "*") ?? []} tz={tz} />
        {list.length === 0 ? (
          <p className="py-4 text-center text-muted">There are none yet.</p>
        ) : null}
        <ul className="divide-y divide-line">
          {list.map((alert) => (
            <Line
              key={alert.name}
              of={alert}
              tz={tz}
              wanted={search.incident ?? null}
              silenced={quiet.data?.data.find(({ rule }) => rule === alert.name)}
              isOpen={search.rule === alert.name}
              onEdit={() => setDraft(draftOf(alert.name, alert.rule, alert.version))}
            />
          ))}
        </ul>
        {!draft && offered.length ? (
          <div className="mt-3 flex flex-wrap items-center gap-2 text-xs text-muted">
            To begin with:
            {offered.map(({ name, rule }) => (
              <button
                key={name}
                type="button"
                className={button}
                onClick={() => setDraft(draftOf(name, rule, null))}
              >
                {name.replaceAll("_", " ")}
              </button>
            ))}
          </div>
        ) : null}
      </Panel>
      <Panel
        title="Incidents"
        hint="Of each alert the last 20"
        staleSinceMs={found.isError && found.data ? found.dataUpdatedAt : null}
        tz={tz}
      >
        {found.data ? (
          <Incidents
            key={search.incident}
            list={found.data.data}
            rules={list}
            wanted={search.incident ?? null}
            tz={tz}
          />
        ) : found.isError ? (
          <Failed error={found.error} onRetry={() => void found.refetch()} />
        ) : (
          <Skeleton height="h-24" />
        )}
      </Panel>
      {told.isError && !told.data ? (
        <Panel title="Channels" tz={tz}>
          <Failed error={told.error} onRetry={() => void told.refetch()} />
        </Panel>
      ) : (
        <Channels list={told.data?.data ?? []} hasMail={told.data?.mail ?? false} tz={tz} />
      )}
    </div>
  );
}

/** `until 14:05: we are moving` */
function inFull({ labels, until, weekly, why }: Silence, tz: string): string {
  const groups = Object.entries(labels).map(([name, value]) => `${name} = ${value}`);
  const parts = [
    groups.length ? ` for ${groups.join(", ")}` : "",
    until ? ` until ${moment(Date.parse(until), tz)}` : " until somebody ends it",
    weekly ? ", at some hours of the week" : "",
    why ? `: ${why}` : "",
  ];
  return parts.join("");
}

/**
 * Warns that all alerts are silenced, as after a restore: anyone relying on alerts needs to know.
 */
function AllSilenced({ by, tz }: { by: Silence[]; tz: string }) {
  const client = useQueryClient();
  const end = useMutation({
    mutationFn: lift,
    onSettled: () => client.invalidateQueries({ queryKey: ["alerts"] }),
  });
  if (by.length === 0) return null;
  return (
    <div className="mb-3 flex flex-wrap items-center gap-3 rounded-lg border border-warn px-3 py-2">
      <div role="status" className="min-w-0 flex-1 break-words">
        {by.map((silence) => (
          <p key={JSON.stringify(silence)}>Every alert is silenced{inFull(silence, tz)}</p>
        ))}
        {end.error ? <p className="text-bad">{end.error.message}</p> : null}
      </div>
      <button
        type="button"
        disabled={end.isPending}
        className={button}
        onClick={() => end.mutate("*")}
      >
        End this silence
      </button>
    </div>
  );
}

interface LineProps {
  of: Alert;
  tz: string;
  isOpen: boolean;
  /** The incident that the user followed a link to. */
  wanted: string | null;
  silenced: Silence | undefined;
  onEdit: () => void;
}

function Line({ of: alert, tz, isOpen, wanted, silenced, onEdit }: LineProps) {
  const client = useQueryClient();
  const [isShown, setShown] = useState(isOpen);
  const [isSure, setSure] = useState(false);
  const onSettled = () => client.invalidateQueries({ queryKey: ["alerts"] });
  const quiet = useMutation({ mutationFn: silence, onSettled });
  const loud = useMutation({ mutationFn: lift, onSettled });
  const remove = useMutation({ mutationFn: removeAlert, onSettled });
  const { text, color } = STATES[alert.state];
  const young = youngOf(alert);
  const from = alert.judged_from ? `judged from ${soon(Date.parse(alert.judged_from), tz)}` : null;
  const waits = young ?? (from && alert.state === "unknown" ? "Lacks earlier events" : undefined);
  const { fleet, to = [] } = alert.rule;
  const error = quiet.error ?? loud.error ?? remove.error;
  const isBusy = quiet.isPending || loud.isPending || remove.isPending;
  return (
    <li className="flex flex-col gap-2 py-2">
      <div className="flex flex-wrap items-start gap-x-4 gap-y-2">
        <div className="min-w-0 flex-1 space-y-1">
          <button
            type="button"
            aria-expanded={isShown}
            className="text-left font-medium hover:underline"
            onClick={() => setShown(!isShown)}
          >
            <Name of={alert.name} />
          </button>{" "}
          <span className={color}>{waits ? `${waits}${from ? `: ${from}` : ""}` : text}</span>
          {alert.since && !waits ? (
            <span className="text-muted"> since {moment(Date.parse(alert.since), tz)}</span>
          ) : null}
          {young ? (
            <p>
              <button type="button" className="text-accent underline" onClick={onEdit}>
                Use a limit that works today
              </button>
            </p>
          ) : null}
          <p className="text-xs break-words text-muted">
            {inWords(alert.rule)};{" "}
            {to.length ? `tells ${to.join(", ")}` : <span className="text-warn">tells nobody</span>}
          </p>
          {silenced ? (
            <p className="text-xs break-words text-muted">Silenced{inFull(silenced, tz)}</p>
          ) : null}
          {alert.incident?.groups[0] ? (
            <p className="break-words">{alert.incident.groups[0].says}</p>
          ) : null}
          {alert.incident && alert.rule.description ? (
            <p className="break-words text-muted">{alert.rule.description}</p>
          ) : null}
          {alert.incident && !fleet && alert.state !== "unknown" ? (
            <Causes
              rule={alert.rule}
              incident={alert.incident}
              tz={tz}
              isWanted={alert.incident.id === wanted}
            />
          ) : null}
          {[
            ...alert.troubles.filter((trouble) => !trouble.startsWith(YOUNG)),
            ...(error ? [error.message] : []),
          ].map((trouble) => (
            <p key={trouble} className="text-xs break-words text-warn">
              {trouble}
            </p>
          ))}
        </div>
        <span className="flex gap-2">
          <button type="button" className={button} onClick={onEdit}>
            Change<span className="sr-only"> {alert.name}</span>
          </button>
          {silenced ? (
            <button
              type="button"
              disabled={isBusy}
              className={button}
              onClick={() => loud.mutate(alert.name)}
            >
              End the silence<span className="sr-only"> of {alert.name}</span>
            </button>
          ) : (
            <select
              aria-label={`Silence ${alert.name}`}
              disabled={isBusy}
              className={`${button} bg-transparent`}
              value="none"
              onChange={({ target }) => quiet.mutate({ name: alert.name, lasts: target.value })}
            >
              <option value="none" hidden>
                Silence
              </option>
              {Object.entries(SILENCES).map(([lasts, name]) => (
                <option key={lasts} value={lasts}>
                  {name}
                </option>
              ))}
            </select>
          )}
          <button
            type="button"
            disabled={isBusy}
            className={button}
            onClick={() => (isSure ? remove.mutate(alert.name) : setSure(true))}
            onBlur={() => setSure(false)}
          >
            {isSure ? "Remove it now" : "Remove"}
            <span className="sr-only"> {alert.name}</span>
          </button>
        </span>
      </div>
      {isShown && !fleet ? <Trial rule={alert.rule} tz={tz} /> : null}
    </li>
  );
}

interface IncidentsProps {
  list: Incident[];
  rules: Alert[];
  /** The incident that the user followed a link to. */
  wanted: string | null;
  tz: string;
}

function Incidents({ list, rules, wanted, tz }: IncidentsProps) {
  // An ongoing incident is also shown above.
  const isThere = list.some(({ id, to }) => id === wanted && to !== null);
  useEffect(() => {
    if (isThere && wanted) document.getElementById(wanted)?.scrollIntoView({ block: "center" });
  }, [isThere, wanted]);
  const ruleOf = (name: string) =>
    rules.find((alert) => alert.name === name && !alert.rule.fleet)?.rule;
  // An absence of incidents means nothing for alerts that have not been evaluated yet.
  const waiting = rules
    .filter((alert) => youngOf(alert))
    .map(({ name, judged_from: from }) => (
      <p key={name} className="mb-2 text-warn">
        There can be none of <Name of={name} /> yet: it is judged{" "}
        {from ? `from ${soon(Date.parse(from), tz)} on` : "when there is enough history"}.
      </p>
    ));
  if (list.length === 0)
    return waiting.length ? (
      waiting
    ) : (
      <p className="py-4 text-center text-muted">There was none.</p>
    );
  const table = (
    <Table
      name="Incidents"
      of="incidents"
      columns={[
        { name: "Alert" },
        { name: "Noticed" },
        { name: "Ended" },
        { name: "What" },
        { name: "Told" },
      ]}
    >
      {list.map((incident) => {
        const rule = ruleOf(incident.rule);
        const others = incident.groups.length + incident.more - 1;
        return (
          <tr
            key={incident.id}
            id={incident.id}
            className={incident.id === wanted ? "bg-raised" : ""}
            aria-current={incident.id === wanted || undefined}
          >
            <Cell>
              <Name of={incident.rule} />
            </Cell>
            <Cell className="whitespace-nowrap">{moment(Date.parse(incident.from), tz)}</Cell>
            <Cell className="whitespace-nowrap">
              {incident.to ? (
                moment(Date.parse(incident.to), tz)
              ) : (
                <span className="text-bad">still going on</span>
              )}
            </Cell>
            <Cell>
              <p className="mb-1">
                {incident.groups[0]?.says}
                {others > 0 ? `, and ${count(others, "more group", "more groups")}` : ""}
              </p>
              {rule ? (
                <Causes
                  rule={rule}
                  incident={incident}
                  tz={tz}
                  isWanted={incident.to !== null && incident.id === wanted}
                />
              ) : null}
            </Cell>
            <Cell>
              <Deliveries incident={incident} tz={tz} />
            </Cell>
          </tr>
        );
      })}
    </Table>
  );
  return (
    <>
      {waiting}
      {table}
    </>
  );
}

/** Long names break between their words. */
const Name = ({ of }: { of: string }) =>
  of.split(/(?<=[_.-])/).map((word, i) => (
    // biome-ignore lint/suspicious/noArrayIndexKey: the words of a name stay where they are
    <Fragment key={i}>
      {word}
      <wbr />
    </Fragment>
  ));
