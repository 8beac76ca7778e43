// The browser client: tracks visitors and page views, and handles pending events when the page
// closes.
import { type AnyEvents, type Client, client, type EventMap, type Options } from "./client.js";
import { outbox, randomId } from "./outbox.js";

export type * from "./client.js";
export type { Ack } from "./outbox.js";

const PREFIX = "tallymesh.";
/** Browsers send at most 64 KiB from a page that is closing. */
const BATCH_BYTES = 50_000;
/** A tenth of what browsers let a site store. */
const QUEUE_CHARS = 500_000;
/** A visit ends after so long without an event. */
const SESSION_MS = 30 * 60_000;
const SESSION_STEP_MS = 10_000;

/** The site's local storage, falling back to memory if that is unavailable or full. */
function storage(isAllowed: boolean) {
  const memory: Record<string, string> = {};
  let disk: Partial<Storage> = {};
  try {
    // Merely accessing `localStorage` throws if storage is blocked, and it is null in web views
    // without storage.
    if (isAllowed) disk = localStorage ?? disk;
  } catch {}
  return {
    keys: () =>
      [...new Set([memory, disk].flatMap(Object.keys))]
        .filter((key) => key.startsWith(`${PREFIX}q.`))
        .map((key) => key.slice(PREFIX.length + 2)),
    get: (key: string) => memory[PREFIX + key] ?? disk.getItem?.(PREFIX + key),
    set(key: string, value: string) {
      try {
        delete memory[PREFIX + key];
        (disk as Storage).setItem(PREFIX + key, value);
      } catch {
        memory[PREFIX + key] = value;
        // The next page must not take the previous user for the current one.
        if (key === "user") disk.removeItem?.(PREFIX + key);
      }
    },
    remove(key: string) {
      delete memory[PREFIX + key];
      disk.removeItem?.(PREFIX + key);
    },
  };
}

/** Returns `mobile`, `tablet` or `desktop`. Apple's tablets identify themselves as Macs. */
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
    // Use plain text and put the key in the URL: custom headers need a preflight request, which a
    // closing page cannot wait for.
    url: `${(options.url ?? "").replace(/\/$/, "")}/v1/events${key}`,
    batchBytes: BATCH_BYTES,
    queueChars: QUEUE_CHARS,
    onAnswer: options.onAnswer,
    onLost: options.onLost,
  });
  const visitor = () => {
    if (!kept.get("visitor")) kept.set("visitor", randomId());
    return kept.get("visitor");
  };
  const session = () => {
    const [id, last] = kept.get("session")?.split(" ") ?? [];
    const now = Date.now();
    const idleMs = Math.abs(now - Number(last));
    const same = id && idleMs < SESSION_MS ? id : randomId();
    // Avoid writing to storage for every event.
    if (same !== id || idleMs > SESSION_STEP_MS) kept.set("session", `${same} ${now}`);
    return same;
  };
  const tally = client<E>(
    box,
    () => ({
      session_id: session(),
      anonymous_id: visitor(),
      user_id: kept.get("user"),
      source: options.source ?? "web",
      device_type: device(globalThis.navigator),
    }),
    (user) => {
      // Plain JavaScript passes these while the user is not known yet.
      if (user === undefined || user === "") return;
      if ((kept.get("user") ?? `${user}`) !== `${user}`)
        for (const name of ["user", "visitor", "session"]) kept.remove(name);
      if (user !== null) kept.set("user", `${user}`);
    },
  );
  if (!page) return tally;

  let seen = "";
  /**
   * Counts a view of the current page, once until the page changes. A page that loads in the
   * background does not count as viewed.
   */
  const look = () => {
    // Some applications keep their pages behind `#/`. What follows the page there may be secret.
    const path = location.pathname + (/^#!?\/[^?&=#]*/.exec(location.hash) ?? "");
    if (!options.pages || page.hidden || path === seen) return;
    const from = !seen && page.referrer && new URL(page.referrer).hostname;
    const query = [...new URLSearchParams(location.search || location.hash.split("?")[1])];
    seen = path;
    (tally as unknown as Client).track("page_view", {
      page: path,
      ...Object.fromEntries(query.filter(([name]) => name.startsWith("utm_"))),
      ...(from && from !== location.hostname && { referrer: from }),
    });
  };
  if (options.pages) {
    for (const name of ["pushState", "replaceState"] as const) {
      const change = history[name];
      history[name] = function (...to) {
        change.apply(this, to);
        look();
      };
    }
    addEventListener("popstate", look);
    (window as { navigation?: EventTarget }).navigation?.addEventListener("navigatesuccess", look);
  }
  addEventListener("pageshow", (event) => {
    // Restored from the back/forward cache: nothing is loaded, but it still counts as a view.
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
