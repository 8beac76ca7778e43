import { useQuery, useQueryClient } from "@tanstack/react-query";
import { useNavigate, useSearch } from "@tanstack/react-router";
import { Check, Download, Link2, Play, Save, Square } from "lucide-react";
import { lazy, Suspense, useCallback, useEffect, useMemo, useRef, useState } from "react";
import { askSql, isOnItsWay, placeOf, sqlFile, sqlSchema, type Values } from "../../api/sql";
import { Picker } from "../../components/Picker";
import { count, moment } from "../../lib/format";
import { download } from "../../lib/sheet";
import { Panel } from "../../panels/Panel";
import { Failed, Skeleton } from "../../panels/states";
import { useView } from "../../search/useView";
import { EXAMPLES } from "./edit/examples";
import { remember, remembered } from "./edit/history";
import { ParameterFields } from "./edit/ParameterFields";
import { missing, parametersOf, valuesOf } from "./edit/parameters";
import { Tables } from "./edit/Tables";
import { OnItsWay } from "./OnItsWay";
import { type SqlSearch, TEXT_CHARS_MAX } from "./question";
import { Result } from "./result/Result";
import { SavedQueries } from "./saved/SavedQueries";

const Editor = lazy(() => import("./edit/Editor"));
const SaveDialog = lazy(() => import("./saved/SaveDialog"));

/** How often to check whether SQL is ready, in milliseconds. */
const WAIT_MS = 3_000;
const waits = (query: { state: { error: unknown } }) =>
  isOnItsWay(query.state.error) ? WAIT_MS : false;
const button =
  "inline-flex items-center gap-1.5 rounded-md border border-line px-2.5 py-1.5 hover:bg-raised disabled:opacity-40";

export function Sql() {
  const { q, values } = useSearch({ strict: false }) as SqlSearch;
  const navigate = useNavigate();
  const client = useQueryClient();
  const { tz } = useView();
  const [text, setText] = useState(q ?? EXAMPLES[0].text);
  const [opened, setOpened] = useState({ text });
  const [said, setSaid] = useState<Record<string, string>>(values ?? {});
  const [isSaving, setSaving] = useState(false);
  const load = useCallback((next: string) => {
    setText(next);
    setOpened({ text: next });
  }, []);
  const written = useRef(text);
  written.current = text;
  // Follow the browser's back and forward navigation.
  useEffect(() => {
    if (q !== undefined && q !== written.current) load(q);
    setSaid(values ?? {});
  }, [q, values, load]);

  const schema = useQuery({
    queryKey: ["sql-schema"],
    queryFn: ({ signal }) => sqlSchema(signal),
    retry: false,
    staleTime: 60_000,
    refetchInterval: waits,
  });
  const parameters = parametersOf(text);
  const asked = { text: q ?? "", values: valuesOf(parametersOf(q ?? ""), values ?? {}) };
  const queryKey = ["sql", asked];
  const answer = useQuery({
    queryKey,
    queryFn: ({ signal }) => askSql(asked.text, asked.values, signal),
    enabled: asked.text.trim() !== "",
    retry: false,
    // A statement is only rerun on request.
    staleTime: Number.POSITIVE_INFINITY,
    refetchOnWindowFocus: false,
    refetchInterval: waits,
  });

  // biome-ignore lint/correctness/useExhaustiveDependencies: it grows with each question
  const earlier = useMemo(remembered, [q]);
  const error = answer.error;
  const place = useMemo(() => placeOf(error), [error]);
  const lacking = missing(parameters, said);
  const isLong = text.length > TEXT_CHARS_MAX;
  const run = (next = text, nextSaid = said) => {
    if (
      next.trim() === "" ||
      next.length > TEXT_CHARS_MAX ||
      missing(parametersOf(next), nextSaid).length
    )
      return;
    remember(next);
    const isSame = next === q && JSON.stringify(nextSaid) === JSON.stringify(values ?? {});
    if (isSame) void answer.refetch();
    else {
      const search = (old: object) => ({
        ...old,
        q: next,
        values: Object.keys(nextSaid).length ? nextSaid : undefined,
      });
      void navigate({ to: ".", search: search as never });
    }
  };
  const open = (next: string) => {
    load(next);
    setSaid({});
    run(next, {});
  };
  const isWaiting = isOnItsWay(answer.error) || (!answer.data && isOnItsWay(schema.error));
  const why = isOnItsWay(answer.error)
    ? answer.error
    : isOnItsWay(schema.error)
      ? schema.error
      : null;

  return (
    <div className="flex flex-col gap-4">
      <h1 className="sr-only">SQL</h1>
      <Panel
        title="SQL"
        hint="Everything that was counted, and every event; nothing can be changed"
        tz={tz}
        actions={
          <>
            <Picker
              label="Try"
              shown="an example"
              options={EXAMPLES.map(({ title }) => ({ value: title }))}
              selected={[]}
              onToggle={(title) =>
                open(EXAMPLES.find((example) => example.title === title)?.text ?? "")
              }
            />
            <SavedQueries onOpen={open} />
            <Picker
              label="Again"
              shown="what was asked here"
              options={earlier.map(({ text: value, atMs }) => ({ value, hint: moment(atMs, tz) }))}
              selected={[]}
              onToggle={open}
            />
          </>
        }
      >
        <div className="rounded-md border border-line focus-within:border-accent">
          <Suspense fallback={<Skeleton height="h-32" />}>
            <Editor
              opened={opened}
              schema={schema.data}
              wrongAt={text === q ? place : null}
              onChange={setText}
              onRun={run}
            />
          </Suspense>
        </div>
        <ParameterFields
          parameters={parameters}
          said={said}
          onChange={(name, value) => setSaid({ ...said, [name]: value })}
          onRun={() => run()}
        />
        <div className="mt-3 flex flex-wrap items-center gap-2">
          {answer.isFetching && !isWaiting ? (
            <button
              type="button"
              className={button}
              onClick={() => void client.cancelQueries({ queryKey })}
            >
              <Square size={13} aria-hidden /> Cancel
            </button>
          ) : (
            <button
              type="button"
              className="inline-flex items-center gap-1.5 rounded-md bg-accent px-3 py-1.5 font-medium text-accent-ink disabled:opacity-40"
              disabled={text.trim() === "" || isLong || lacking.length > 0}
              title="Ctrl+Enter"
              onClick={() => run()}
            >
              <Play size={13} aria-hidden /> Run
            </button>
          )}
          <button
            type="button"
            className={button}
            disabled={text.trim() === ""}
            onClick={() => setSaving(true)}
          >
            <Save size={13} aria-hidden /> Save
          </button>
          <span className="ml-auto text-xs text-muted">
            {isLong
              ? "It is too long for a link: `tallymesh sql` takes it"
              : lacking.length
                ? `Say ${lacking.join(", ")} first`
                : "Ctrl+Enter runs it"}
          </span>
        </div>
      </Panel>
      {why && isWaiting ? (
        <OnItsWay why={why.message} isAsked={asked.text !== ""} tz={tz} />
      ) : asked.text ? (
        <Panel
          title="Answer"
          {...(place
            ? { hint: `Line ${place.line}` }
            : answer.data
              ? { hint: told(answer.data) }
              : {})}
          tz={tz}
          actions={answer.data ? <Actions text={asked.text} values={asked.values} /> : undefined}
        >
          {answer.isError ? (
            <Failed error={answer.error} onRetry={() => void answer.refetch()} />
          ) : answer.data ? (
            <Result key={answer.dataUpdatedAt} rows={answer.data} tz={tz} />
          ) : answer.isFetching ? (
            <Skeleton height="h-80" />
          ) : (
            <p className="py-10 text-center text-muted">Cancelled.</p>
          )}
        </Panel>
      ) : null}
      {schema.data ? <Tables schema={schema.data} tz={tz} /> : null}
      {isSaving ? (
        <Suspense>
          <SaveDialog text={text} onClose={() => setSaving(false)} />
        </Suspense>
      ) : null}
    </div>
  );
}

const told = ({
  rows,
  is_truncated,
  took_ms,
}: {
  rows: unknown[];
  is_truncated: boolean;
  took_ms: number;
}) =>
  `${is_truncated ? `The first ${count(rows.length, "row")}; a CSV has more` : count(rows.length, "row")}, in ${count(took_ms, "ms", "ms")}`;

function Actions({ text, values }: { text: string; values: Values }) {
  const [copied, setCopied] = useState(false);
  const [refusal, setRefusal] = useState("");
  const save = () =>
    sqlFile(text, values).then(
      (file) => download("answer.csv", file),
      (error) => setRefusal(error instanceof Error ? error.message : String(error)),
    );
  const small =
    "inline-flex items-center gap-1.5 rounded-md border border-line px-2 py-1 text-xs hover:bg-raised";
  return (
    <>
      {refusal ? (
        <span role="alert" className="text-xs text-bad">
          {refusal}
        </span>
      ) : null}
      <button type="button" className={small} onClick={() => void save()}>
        <Download size={13} aria-hidden /> CSV
      </button>
      <button
        type="button"
        className={small}
        onClick={() =>
          navigator.clipboard?.writeText(window.location.href).then(() => setCopied(true))
        }
      >
        {copied ? <Check size={13} aria-hidden /> : <Link2 size={13} aria-hidden />}{" "}
        {copied ? "Copied" : "Link"}
      </button>
    </>
  );
}
