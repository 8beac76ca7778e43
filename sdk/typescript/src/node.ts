// The Node client, for services and command-line programs. It sends larger batches than the browser
// client. Before the process ends by itself, it tries for up to 10 s to send pending events.
import { type AnyEvents, type Client, client, type EventMap, type Options } from "./client.js";
import { type Outbox, outbox } from "./outbox.js";

export type * from "./client.js";
export type { Ack } from "./outbox.js";

const URL_DEFAULT = "http://127.0.0.1:7070";
/** Stays within the default body size limits of proxies. */
const BATCH_BYTES = 500_000;
/** Maximum size of the in-memory queue while no node answers. */
const QUEUE_CHARS = 64_000_000;
/** Maximum time that an otherwise finished process is kept alive to send its last events. */
const EXIT_MS = 10_000;

/** Only outboxes with pending events are listed, so that an abandoned client holds no memory. */
const open = new Set<Outbox>();
let isWatching = false;

/** One pair of listeners for all clients. */
function watchTheEnd(): void {
  if (isWatching) return;
  isWatching = true;
  const waiting = () => [...open].reduce((events, box) => events + box.waiting(), 0);
  const flush = async () => {
    // Pending requests keep the process alive. Flush only once, so that it exits even if events
    // remain.
    process.off("beforeExit", flush);
    await Promise.all([...open].map((box) => box.flush(EXIT_MS)));
    if (waiting() === 0) process.on("beforeExit", flush);
  };
  process.on("beforeExit", flush);
  process.on("exit", () => {
    const left = waiting();
    if (left > 0)
      console.warn(
        `tallymesh: ${left} events were not sent: \`await flush()\` before \`process.exit()\``,
      );
  });
}

/** `fetch` only reports that it failed; the reason is in the error's cause. */
const reason = (why: unknown): string =>
  why instanceof Error ? String(why.cause ?? why.message) : String(why);

/** Without options, `TALLYMESH_URL` and `TALLYMESH_KEY` say where to send. */
export function tallymesh<E extends EventMap<E> = AnyEvents>(options: Options = {}): Client<E> {
  const { url = process.env.TALLYMESH_URL ?? URL_DEFAULT, key = process.env.TALLYMESH_KEY } =
    options;
  const batches = new Map<string, string>();
  const box = outbox({
    place: {
      keys: () => [...batches.keys()],
      get: (name) => batches.get(name),
      set: (name, batch) => batches.set(name, batch),
      remove: (name) => {
        batches.delete(name);
        // Counting is cheap only when no batch is left.
        if (batches.size === 0 && box.waiting() === 0) open.delete(box);
      },
    },
    url: `${url.replace(/\/$/, "")}/v1/events`,
    headers: {
      "content-type": "application/x-ndjson",
      ...(key && { authorization: `Bearer ${key}` }),
    },
    batchBytes: BATCH_BYTES,
    queueChars: QUEUE_CHARS,
    onAnswer: options.onAnswer,
    onLost: options.onLost,
    onTrouble: (why) =>
      console.warn(`tallymesh: no answer from ${url}, events wait: ${reason(why)}`),
  });
  watchTheEnd();
  let user: string | number | null = null;
  const add: Outbox["add"] = (...item) => {
    open.add(box);
    box.add(...item);
  };
  return client<E>(
    { ...box, add },
    () => ({ user_id: user ?? undefined, source: options.source }),
    (who) => {
      user = who;
    },
  );
}
