// Live answers. One stream per reader carries all of a page's queries, because browsers allow only
// a few connections per host.
import { type Answer, isAnswer, isReceipt, isRow, type Receipt, type Row } from "./answer.js";
import { parsed } from "./request.js";

/** What changed in an answer. */
export interface Delta {
  changed: Row[];
  removed: { time?: string | null; group?: Row["group"] | null }[];
  receipt?: Receipt | undefined;
}
type Message = { query: number } & Partial<Delta & { answer: Answer }>;

const isDelta = (message: Message): message is Message & Delta =>
  Array.isArray(message.changed) &&
  message.changed.every(isRow) &&
  Array.isArray(message.removed) &&
  (message.receipt === undefined || isReceipt(message.receipt));

/**
 * Queries come and go in bursts while a page renders, so the stream is only reopened after this
 * delay, in milliseconds.
 */
const SETTLE_MS = 100;
/** Maximum number of rows in a pushed answer; queries with a higher limit must be polled. */
export const LIVE_ROWS_MAX = 20_000;
/** The node's maximum number of queries per stream; any more must be polled. */
const CARRIED_MAX = 64;
/** Proxies refuse a URL of more than 8 KiB. This many characters leave room for a key. */
const SHORT_PATH_MAX = 7_000;
/** A rejected stream is retried after this delay, which doubles up to the maximum. */
const RETRY_MIN_MS = 5_000;
const RETRY_MAX_MS = 60_000;

/** The named query that is not a time series. */
const RANKED = "named/top_features";

const rowKey = (row: { time?: string | null | undefined; group?: Row["group"] | null }): string =>
  JSON.stringify([
    row.time ?? null,
    Object.entries(row.group ?? {}).sort(([a], [b]) => (a < b ? -1 : 1)),
  ]);

/**
 * Returns the comparator for the query's `order`: `-value` and `value` sort by the first aggregate,
 * anything else by time. Unknown values come last.
 */
function comparator(path: string): (a: Row, b: Row) => number {
  const asked = new URLSearchParams(
    path.startsWith(RANKED) ? "agg=users&order=-value" : path.split("?")[1],
  );
  // `sum(properties.amount)` is answered as `sum`, and a formula by its name.
  const aggregate = asked.has("formula")
    ? (asked.get("name") ?? "value")
    : (asked.get("agg")?.split(/[,(]/)[0] ?? "count");
  const order = asked.get("order");
  const timeOf = (row: Row) => (row.time ? Date.parse(row.time) : 0);
  const byKey = (a: Row, b: Row) => (rowKey(a) < rowKey(b) ? -1 : 1);
  if (order !== "value" && order !== "-value") {
    return (a, b) => timeOf(a) - timeOf(b) || byKey(a, b);
  }
  const sign = order === "value" ? 1 : -1;
  return (a, b) => {
    const [x, y] = [a.values[aggregate] ?? null, b.values[aggregate] ?? null];
    if (x === null || y === null) return x === y ? byKey(a, b) : x === null ? 1 : -1;
    return sign * (x - y) || byKey(a, b);
  };
}

/** The answer after a change. Rows are told apart by time and group. */
export function applyDelta(path: string, answer: Answer, delta: Delta): Answer {
  const rows = new Map(answer.data.map((row) => [rowKey(row), row]));
  for (const gone of delta.removed) rows.delete(rowKey(gone));
  for (const row of delta.changed) rows.set(rowKey(row), row);
  return {
    ...answer,
    data: [...rows.values()].sort(comparator(path)),
    receipt: delta.receipt ?? answer.receipt,
  };
}

/** What is used of an `EventSource`; it sends `Last-Event-ID` by itself when it connects again. */
export interface Stream {
  readonly readyState: number;
  addEventListener(type: string, listener: (event: MessageEvent) => void): void;
  close(): void;
}
const CLOSED = 2;

/**
 * Encodes a query as a stream parameter. A partial answer is better than none; its receipt reports
 * the missing shards.
 */
function parameterOf(path: string): [string, string] {
  // Without an explicit limit these queries return all rows, possibly more than can be pushed. One
  // such query would get the whole stream rejected.
  const isUnlimited = /[?&](formula=|top=|exact=1)/.test(path) && !/[?&]limit=/.test(path);
  const text = `${path}${isUnlimited ? `&limit=${LIVE_ROWS_MAX}` : ""}&partial=allow`;
  return path.startsWith("named/")
    ? ["named", text.slice("named/".length)]
    : ["query", text.slice("query?".length)];
}

const streamPath = (paths: string[]) => `live?${new URLSearchParams(paths.map(parameterOf))}`;

/** One stream for all watched queries, and the authority on whether an answer is live. */
export class LiveFeed {
  readonly #open: (path: string) => Stream;
  readonly #watchers = new Map<string, Set<(answer: Answer) => void>>();
  readonly #answers = new Map<string, Answer>();
  readonly #live = new Set<string>();
  readonly #listeners = new Set<() => void>();
  #stream: Stream | null = null;
  /** The queries on the open stream, by index. */
  #carried: string[] = [];
  #timer: ReturnType<typeof setTimeout> | undefined;
  #retryMs = RETRY_MIN_MS;
  #isPaused = false;
  /** Whether a stream with a longer URL than ever before was rejected, perhaps for that. */
  #needsShortPath = false;
  /** Paths up to this length are not rejected for it. */
  #pathMax = SHORT_PATH_MAX;
  #heardMs = 0;
  /** When each answer that is no longer live stopped being updated. */
  readonly #endedMs = new Map<string, number>();

  /** `open` receives the part of the path after `/v1/`. */
  constructor(open: (path: string) => Stream) {
    this.#open = open;
  }

  /**
   * Calls `onAnswer` with every new answer to the query at `path`, until the returned function is
   * called.
   */
  watch(path: string, onAnswer: (answer: Answer) => void): () => void {
    if (this.#watchers.size === 0) this.#look(true);
    const watchers = this.#watchers.get(path) ?? new Set();
    // Wrap the callback, so that one registered twice is called twice and removed separately.
    const tell = (answer: Answer) => onAnswer(answer);
    this.#watchers.set(path, watchers.add(tell));
    this.#settle();
    return () => {
      if (!watchers.delete(tell)) return;
      if (watchers.size === 0 && this.#watchers.get(path) === watchers) {
        this.#watchers.delete(path);
        this.#endedMs.delete(path);
      }
      if (this.#watchers.size === 0) this.#look(false);
      this.#settle();
    };
  }

  /**
   * A hidden tab holds no connection, and a feed that is no longer needed leaves nothing behind in
   * the page.
   */
  #look(isWatched: boolean): void {
    const page = globalThis.document;
    if (isWatched) page?.addEventListener("visibilitychange", this.#onVisibility);
    else page?.removeEventListener("visibilitychange", this.#onVisibility);
    this.#onVisibility();
  }

  readonly #onVisibility = () => this.setPaused(globalThis.document?.visibilityState === "hidden");

  /** Whether the answer to this query is live; without a path, whether any answer is. */
  isLive(path?: string): boolean {
    return path === undefined ? this.#live.size > 0 : this.#live.has(path);
  }

  /** Whether this query must be polled: the stream has no room for it, or does not work. */
  isLeftOut(path: string): boolean {
    return !this.#isPaused && !this.#live.has(path);
  }

  /** Returns the current answer to this query, if it is live. */
  current(path: string): Answer | undefined {
    return this.#live.has(path) ? this.#answers.get(path) : undefined;
  }

  /**
   * Returns when the answer to this query was last known to be live, in epoch milliseconds; 0 if
   * never.
   */
  freshMs(path: string): number {
    return this.#live.has(path) ? this.#heardMs : (this.#endedMs.get(path) ?? 0);
  }

  /** Calls back when what `isLive` says may have changed. */
  subscribe(listener: () => void): () => void {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }

  setPaused(isPaused: boolean): void {
    if (this.#isPaused === isPaused) return;
    this.#isPaused = isPaused;
    if (isPaused) this.#drop();
    else this.#settle();
  }

  #settle(delayMs = SETTLE_MS): void {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#reopen(), delayMs);
  }

  #reopen(): void {
    const wanted = [...this.#watchers.keys()].sort().slice(0, CARRIED_MAX);
    while (this.#needsShortPath && streamPath(wanted).length > this.#pathMax) wanted.pop();
    if (this.#isPaused || wanted.length === 0) {
      this.#drop();
      return;
    }
    if (
      this.#stream &&
      wanted.length === this.#carried.length &&
      wanted.every((path, i) => path === this.#carried[i])
    )
      return;
    this.#stream?.close();
    for (const path of [...this.#answers.keys()]) if (!wanted.includes(path)) this.#forget(path);
    this.#carried = wanted;
    const stream = this.#open(streamPath(wanted));
    this.#stream = stream;
    const ifCurrent = (react: (event: MessageEvent) => void) => (event: MessageEvent) => {
      if (this.#stream === stream) react(event);
    };
    stream.addEventListener(
      "open",
      ifCurrent(() => this.#opened()),
    );
    stream.addEventListener(
      "snapshot",
      ifCurrent((event) => this.#take(event, ({ answer }) => (isAnswer(answer) ? answer : null))),
    );
    stream.addEventListener(
      "delta",
      ifCurrent((event) =>
        this.#take(event, (delta, path, known) =>
          known && isDelta(delta) ? applyDelta(path, known, delta) : null,
        ),
      ),
    );
    stream.addEventListener(
      "problem",
      ifCurrent((event) => this.#held(event)),
    );
    stream.addEventListener(
      "heartbeat",
      ifCurrent(() => this.#heard()),
    );
    stream.addEventListener(
      "error",
      ifCurrent(() => this.#failed(stream)),
    );
  }

  #heard(): void {
    this.#heardMs = Date.now();
  }

  /** After a reconnect the node may have nothing new to say: what was known still holds. */
  #opened(): void {
    this.#pathMax = Math.max(this.#pathMax, streamPath(this.#carried).length);
    this.#retryMs = RETRY_MIN_MS;
    this.#heard();
    for (const path of this.#carried) if (this.#answers.has(path)) this.#live.add(path);
    this.#tell();
  }

  /** Returns the message and the query that it is about. */
  #read(event: MessageEvent): [Message | null, string | undefined] {
    const message = parsed(event.data) as Message | null;
    return [message, this.#carried[message?.query ?? -1]];
  }

  #take(
    event: MessageEvent,
    next: (message: Message, path: string, known: Answer | undefined) => Answer | null,
  ): void {
    const [message, path] = this.#read(event);
    const answer =
      message && path !== undefined ? next(message, path, this.#answers.get(path)) : null;
    if (path === undefined || !answer) {
      this.#giveUp();
      return;
    }
    this.#heard();
    this.#answers.set(path, answer);
    for (const watcher of this.#watchers.get(path) ?? []) watcher(answer);
    if (!this.#live.has(path)) {
      this.#live.add(path);
      this.#tell();
    }
  }

  /**
   * The node has no newer answer to this query for now; a direct request reveals why. The query's
   * next event makes it live again.
   */
  #held(event: MessageEvent): void {
    const [, path] = this.#read(event);
    if (path !== undefined && this.#end(path)) this.#tell();
  }

  /** Marks a query as no longer live, and returns whether it was. */
  #end(path: string): boolean {
    if (!this.#live.delete(path)) return false;
    if (this.#watchers.has(path)) this.#endedMs.set(path, this.#heardMs);
    return true;
  }

  #failed(stream: Stream): void {
    if (stream.readyState === CLOSED) {
      // Browsers do not tell the status.
      this.#needsShortPath ||= streamPath(this.#carried).length > this.#pathMax;
      this.#giveUp();
      return;
    }
    // It connects again by itself.
    if (this.#live.size > 0) this.#heard();
    for (const path of [...this.#live]) this.#end(path);
    this.#tell();
  }

  /** The stream was rejected or not understood: open a new one later. */
  #giveUp(): void {
    this.#drop();
    this.#settle(this.#retryMs);
    this.#retryMs = Math.min(2 * this.#retryMs, RETRY_MAX_MS);
  }

  #drop(): void {
    this.#stream?.close();
    this.#stream = null;
    this.#carried = [];
    for (const path of [...this.#answers.keys()]) this.#forget(path);
    this.#tell();
  }

  #forget(path: string): void {
    this.#answers.delete(path);
    this.#end(path);
  }

  #tell(): void {
    for (const listener of this.#listeners) listener();
  }
}
