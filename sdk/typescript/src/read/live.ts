// Answers that come by themselves: one stream a reader carries every question of the page, because
// browsers allow few connections to one host.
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
 * Questions come and go in bursts, as a page is built up: the stream is opened again when they have
 * settled, in milliseconds.
 */
const SETTLE_MS = 100;
/**
 * The node pushes answers of up to so many rows; questions that allow for more have to be asked
 * again.
 */
export const LIVE_ROWS_MAX = 20_000;
/** Questions of one stream, as the node has it; those beyond it have to be asked again. */
const CARRIED_MAX = 64;
/** A refused stream is tried again after this long, doubling up to the most. */
const RETRY_MIN_MS = 5_000;
const RETRY_MAX_MS = 60_000;

/** The ready-made query that is no series. */
const RANKED = "named/top_features";

const rowKey = (row: { time?: string | null | undefined; group?: Row["group"] | null }): string =>
  JSON.stringify([
    row.time ?? null,
    Object.entries(row.group ?? {}).sort(([a], [b]) => (a < b ? -1 : 1)),
  ]);

/**
 * What `order` of the question asks for: `-value` and `value` by the first aggregate, else by time.
 * Unknown values come last.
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
 * A question as the stream takes it. Shards that are missing are better than no answer; its receipt
 * says so.
 */
function parameterOf(path: string): [string, string] {
  // These answers have all of their rows unless a limit is named, which may be more than are
  // pushed: one such question would have the stream refused for all.
  const isUnlimited = /[?&](formula|top)=/.test(path) && !/[?&]limit=/.test(path);
  const text = `${path}${isUnlimited ? `&limit=${LIVE_ROWS_MAX}` : ""}&partial=allow`;
  return path.startsWith("named/")
    ? ["named", text.slice("named/".length)]
    : ["query", text.slice("query?".length)];
}

/**
 * One stream for all questions watched; the last word on whether an answer is being kept up to
 * date.
 */
export class LiveFeed {
  readonly #open: (path: string) => Stream;
  readonly #watchers = new Map<string, Set<(answer: Answer) => void>>();
  readonly #answers = new Map<string, Answer>();
  readonly #live = new Set<string>();
  readonly #listeners = new Set<() => void>();
  #stream: Stream | null = null;
  /** What the open stream carries, by its index. */
  #carried: string[] = [];
  #timer: ReturnType<typeof setTimeout> | undefined;
  #retryMs = RETRY_MIN_MS;
  #isPaused = false;
  #heardMs = 0;
  /** Until when answers were kept up to date that are not any more. */
  readonly #endedMs = new Map<string, number>();

  /** `open` is given what follows `/v1/`. */
  constructor(open: (path: string) => Stream) {
    this.#open = open;
  }

  /**
   * `onAnswer` gets every new answer to the question of that path until the returned function is
   * called.
   */
  watch(path: string, onAnswer: (answer: Answer) => void): () => void {
    if (this.#watchers.size === 0) this.#look(true);
    const watchers = this.#watchers.get(path) ?? new Set();
    // One that is there twice is called twice, and each goes by itself.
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
   * A tab that nobody looks at holds no connection. Nothing of a feed that nobody needs any more
   * stays behind in the page.
   */
  #look(isWatched: boolean): void {
    const page = globalThis.document;
    if (isWatched) page?.addEventListener("visibilitychange", this.#onVisibility);
    else page?.removeEventListener("visibilitychange", this.#onVisibility);
    this.#onVisibility();
  }

  readonly #onVisibility = () => this.setPaused(globalThis.document?.visibilityState === "hidden");

  /** Whether the answer to that question is kept up to date; without one, whether any is. */
  isLive(path?: string): boolean {
    return path === undefined ? this.#live.size > 0 : this.#live.has(path);
  }

  /** The answer to that question as it is now, where it is kept up to date. */
  current(path: string): Answer | undefined {
    return this.#live.has(path) ? this.#answers.get(path) : undefined;
  }

  /**
   * Until when the answer to that question was kept up to date, as far as is known, epoch
   * milliseconds; 0: never.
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
    const stream = this.#open(`live?${new URLSearchParams(wanted.map(parameterOf))}`);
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
    this.#retryMs = RETRY_MIN_MS;
    this.#heard();
    for (const path of this.#carried) if (this.#answers.has(path)) this.#live.add(path);
    this.#tell();
  }

  /** The message, and the question that it is about. */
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
   * No newer answer to that question for now: asking for it says why. Its next event makes it live
   * again.
   */
  #held(event: MessageEvent): void {
    const [, path] = this.#read(event);
    if (path !== undefined && this.#end(path)) this.#tell();
  }

  /** Whether it was live until now. */
  #end(path: string): boolean {
    if (!this.#live.delete(path)) return false;
    if (this.#watchers.has(path)) this.#endedMs.set(path, this.#heardMs);
    return true;
  }

  #failed(stream: Stream): void {
    if (stream.readyState === CLOSED) {
      this.#giveUp();
      return;
    }
    // It connects again by itself.
    if (this.#live.size > 0) this.#heard();
    for (const path of [...this.#live]) this.#end(path);
    this.#tell();
  }

  /** Refused, or not understood: a fresh stream later. */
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
