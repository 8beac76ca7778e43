// In a service or a command-line program: larger batches, and nothing is left behind when the
// process ends by itself.
import { type AnyEvents, type Client, client, type EventMap, type Options } from "./client.js";
import { type Outbox, outbox } from "./outbox.js";

export type * from "./client.js";
export type { Ack } from "./outbox.js";

const URL_DEFAULT = "http://127.0.0.1:7070";
/** Within what proxies let through unless they are told otherwise. */
const BATCH_BYTES = 500_000;
/** What waits in memory while no node answers. */
const QUEUE_CHARS = 64_000_000;
/** Longest that a process which has nothing else to do is kept for its last events. */
const EXIT_MS = 10_000;

/** Those that have events waiting, so that a client that is forgotten holds no memory. */
const open = new Set<Outbox>();
let isWatching = false;

/** One pair of listeners for all clients. */
function watchTheEnd(): void {
  if (isWatching) return;
  isWatching = true;
  const waiting = () => [...open].reduce((events, box) => events + box.waiting(), 0);
  const flush = async () => {
    // Whoever waits for the network keeps the process; that ends here, whatever is left.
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

/** `fetch` says only that it failed; what it failed of is below. */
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
