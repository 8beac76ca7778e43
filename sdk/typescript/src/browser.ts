// In a page: who visits, which pages, and what becomes of events when the page goes.
import { type AnyEvents, type Client, client, type EventMap, type Options } from "./client.js";
import { outbox, randomId } from "./outbox.js";

export type * from "./client.js";
export type { Ack } from "./outbox.js";

const PREFIX = "tallymesh.";
/** Browsers take 64 KiB at most from a page that goes. */
const BATCH_BYTES = 50_000;
/** A tenth of what browsers let a site store. */
const QUEUE_CHARS = 500_000;
/** A visit ends after so long without an event. */
const SESSION_MS = 30 * 60_000;
const SESSION_STEP_MS = 10_000;

/**
 * What the browser keeps for this site; a page's own memory where it keeps nothing, or has no room.
 */
function storage(isAllowed: boolean) {
  const memory: Record<string, string> = {};
  let disk: Partial<Storage> = {};
  try {
    // The name alone throws where storage is blocked, and is null in apps that show pages without
    // it.
    if (isAllowed) disk = localStorage ?? disk;
  } catch {}
  return {
    keys: () =>
      [...new Set([...Object.keys(memory), ...Object.keys(disk)])]
        .filter((key) => key.startsWith(`${PREFIX}q.`))
        .map((key) => key.slice(PREFIX.length + 2)),
    get: (key: string) => memory[PREFIX + key] ?? disk.getItem?.(PREFIX + key),
    set(key: string, value: string) {
      try {
        delete memory[PREFIX + key];
        (disk as Storage).setItem(PREFIX + key, value);
      } catch {
        memory[PREFIX + key] = value;
      }
    },
    remove(key: string) {
      delete memory[PREFIX + key];
      disk.removeItem?.(PREFIX + key);
    },
  };
}

/** `mobile`, `tablet` or `desktop`. Tablets of Apple say that they are a Mac. */
function device({ userAgent = "", maxTouchPoints = 0 }: Partial<Navigator> = {}): string {
  if (/Mobi/.test(userAgent) && !/iPad/.test(userAgent)) return "mobile";
  return /iPad|Android/.test(userAgent) || (/Mac/.test(userAgent) && maxTouchPoints > 1)
    ? "tablet"
    : "desktop";
}

export function tallymesh<E extends EventMap<E> = AnyEvents>(options: Options = {}): Client<E> {
  const page = globalThis.document;
  const kept = storage(!!page && options.storage !== false);
  const key = options.key ? `?key=${encodeURIComponent(options.key)}` : "";
  const box = outbox({
    place: {
      keys: kept.keys,
      get: (name) => kept.get(`q.${name}`),
      set: (name, value) => kept.set(`q.${name}`, value),
      remove: (name) => kept.remove(`q.${name}`),
    },
    // Plain text and a key in the address: with headers of its own a request has to be asked for
    // first, and a page that goes cannot wait.
    url: `${(options.url ?? "").replace(/\/$/, "")}/v1/events${key}`,
    batchBytes: BATCH_BYTES,
    queueChars: QUEUE_CHARS,
    onAnswer: options.onAnswer,
    onLost: options.onLost,
  });
  /** What is kept under that name, or made now. */
  const known = (name: string) => {
    if (!kept.get(name)) kept.set(name, randomId());
    return kept.get(name);
  };
  const session = () => {
    const [id, last] = kept.get("session")?.split(" ") ?? [];
    const now = Date.now();
    const idleMs = Math.abs(now - Number(last));
    const same = id && idleMs < SESSION_MS ? id : randomId();
    // Not for each of many events.
    if (same !== id || idleMs > SESSION_STEP_MS) kept.set("session", `${same} ${now}`);
    return same;
  };
  const tally = client<E>(
    box,
    () => ({
      session_id: session(),
      anonymous_id: known("visitor"),
      user_id: kept.get("user"),
      source: options.source ?? "web",
      device_type: device(globalThis.navigator),
    }),
    (user) => {
      if (user === null) for (const name of ["user", "visitor", "session"]) kept.remove(name);
      else kept.set("user", `${user}`);
    },
  );
  if (!page) return tally;

  let seen = "";
  /**
   * Counts the page that is looked at, once until there is another. One that loads in the
   * background is not looked at.
   */
  const look = () => {
    const { pathname, search, hash, hostname } = location;
    // Some applications keep their pages behind `#/`.
    const path = /^#!?\//.test(hash) ? pathname + hash : pathname;
    if (!options.pages || page.hidden || path === seen) return;
    const from = !seen && page.referrer && new URL(page.referrer).hostname;
    const campaign = [...new URLSearchParams(search)].filter(([name]) => name.startsWith("utm_"));
    seen = path;
    const properties = {
      page: path,
      ...Object.fromEntries(campaign),
      ...(from && from !== hostname && { referrer: from }),
    };
    (tally as unknown as Client).track("page_view", properties);
  };
  if (options.pages) {
    const push = history.pushState;
    history.pushState = function (...to) {
      push.apply(this, to);
      look();
    };
    addEventListener("popstate", look);
  }
  addEventListener("pageshow", (event) => {
    // Back from the browser's memory: nothing is loaded, and it is a visit all the same.
    if (event.persisted) seen = "";
    look();
  });
  addEventListener("pagehide", box.leave);
  page.addEventListener("visibilitychange", () => {
    if (page.hidden) box.leave();
    else {
      look();
      box.look();
    }
  });
  addEventListener("online", box.resume);
  look();
  box.look();
  return tally;
}
