// The queue of outgoing events. They are collected briefly, sent in batches, and kept until a node
// confirms that they are counted. Events that have to be dropped (the queue is full, they are too
// old, or the node refuses their batch) are reported to `onLost`.
//
// Every event has an id, and a node counts an id once. So whenever an answer is missing, the batch
// is sent again: by this page, by another tab, or at the next visit. Nothing here has to be
// exclusive; tabs claim batches only to save requests.

/** How long events are collected before they are sent. */
const GATHER_MS = 1_000;
/** Maximum time to wait for an answer. */
const ANSWER_MS = 20_000;
/**
 * How long a tab's claim on a batch keeps others from sending it. The claim of a closing page is
 * shorter, since that page never gets the answer.
 */
const CLAIM_MS = 25_000;
const LAST_CLAIM_MS = 3_000;
/** The pause after a failure starts at the minimum and doubles up to the maximum. */
const PAUSE_MIN_MS = 1_000;
const PAUSE_MAX_MS = 60_000;
/** Maximum pause that a server may request. */
const ASKED_PAUSE_MAX_MS = 3_600_000;
/**
 * Nodes remember ids for a day. A batch that may have arrived longer ago is not sent again, as it
 * would count twice.
 */
const REMEMBERED_MS = 23 * 3_600_000;
/** How long a batch that never left this machine is kept. */
const KEPT_MS = 7 * 86_400_000;
/** How long events wait for the user properties that they are to be counted by. */
const USER_WAIT_MS = 30_000;
const FLUSH_MS = 10_000;
/** How often `flush` checks on batches that another tab is sending. */
const LOOK_MS = 50;
const PROFILES = "/v1/profiles";

/** Where batches wait. What it holds may change at any time: other tabs use it, too. */
export interface Place {
  keys(): string[];
  get(key: string): string | null | undefined;
  set(key: string, value: string): void;
  remove(key: string): void;
}

/** What a node answers; the rest of it is described in `/openapi.json`. */
export interface Ack {
  /** Newly counted events. */
  count: number;
  duplicates: number;
  /** Rejected events, by their place in the batch. */
  rejected: { index: number; code: string; field?: string; detail: string }[];
}

export interface Sending {
  place: Place;
  url: string;
  headers?: Record<string, string>;
  /** A batch ends before this many bytes, unless it is one event. */
  batchBytes: number;
  /** Maximum size of the queue, in characters; beyond it the oldest batches are dropped. */
  queueChars: number;
  onAnswer?: ((answer: Ack) => void) | undefined;
  onLost?: ((events: number, why: string) => void) | undefined;
  /** Called with the reason why a batch must be resent, on the first of consecutive failures. */
  onTrouble?: (why: unknown) => void;
}

export interface Outbox {
  /**
   * Queues an event. User properties (`isOfUser`) are sent separately and before later events,
   * which are counted by them.
   */
  add(event: object, isOfUser?: boolean): void;
  flush(withinMs?: number): Promise<boolean>;
  /** The page may never run again: everything is sent at once, in a way that outlives it. */
  leave(): void;
  /** Sends whatever is due; needed after the browser has suspended the page's timers. */
  look(): void;
  /** Like `look`, but ignores any pause after a failure. */
  resume(): void;
  /** How many events are not known to be counted. */
  waiting(): number;
}

/** 128 random bits. `crypto.randomUUID` is missing on pages without TLS. */
export const randomId = (): string =>
  [...crypto.getRandomValues(new Uint32Array(4))].map((part) => part.toString(36)).join("");

export function outbox({
  place,
  url,
  headers,
  batchBytes,
  queueChars,
  onAnswer,
  onLost,
  onTrouble,
}: Sending): Outbox {
  const me = randomId();
  /** When the last batch was created; each batch gets a unique time. */
  let made = 0;
  let lines: string[] = [];
  let bytes = 0;
  let gathering: ReturnType<typeof setTimeout> | undefined;
  let again: ReturnType<typeof setTimeout> | undefined;
  let running = Promise.resolve();
  /** The batch whose answer is awaited. */
  let current = "";
  let pause = 0;
  /** The batch that was rejected last, possibly because of its contents. */
  let failed = "";
  /** Until when nothing is sent, by the monotonic clock. */
  let quietUntil = 0;
  /** When the page last reported that it was closing, by the same clock. */
  let leftAt = Number.NEGATIVE_INFINITY;
  /** How often events were lost or rejected, and how many of these times `flush` has reported. */
  let mishaps = 0;
  let reported = 0;

  /** A timer that does not keep a Node process alive. */
  const later = (run: () => void, ms: number) => {
    const timer = setTimeout(run, ms);
    (timer as { unref?: () => void }).unref?.();
    return timer;
  };
  const lost = (events: number, why: string) => {
    mishaps++;
    if (onLost) onLost(events, why);
    else console.warn(`tallymesh: ${events} events lost: ${why}`);
  };
  const countOf = (value: string) => value.split("\n").length - 1;
  const drop = (key: string, why: string) => {
    const value = place.get(key);
    place.remove(key);
    if (value) lost(countOf(value), why);
  };

  /**
   * A batch is stored as `first-sent claimed-until address` followed by its events, one per line.
   * Sorting by key puts the oldest first.
   */
  const put = (events: string[], to = url) => {
    made = Math.max(made + 1, Date.now());
    place.set(`${made.toString(36)}.${me}`, `0 0 ${to}\n${events.join("\n")}`);
  };

  const seal = () => {
    clearTimeout(gathering);
    gathering = undefined;
    if (lines[0]) put(lines);
    lines = [];
    bytes = 0;
    let room = queueChars;
    for (const key of place.keys().sort().reverse()) {
      room -= place.get(key)?.length ?? 0;
      if (room < 0) drop(key, "too many wait");
    }
  };

  const isFree = (key: string) => {
    const claimedFor = Number(place.get(key)?.split(" ", 2)[1]) - Date.now();
    // A claim longer than `CLAIM_MS` was made with a different clock, and is ignored.
    return !(claimedFor > 0 && claimedFor <= CLAIM_MS);
  };

  const send = async (key: string, isLeaving?: boolean) => {
    const value = place.get(key);
    // Another tab was quicker.
    if (!value) return;
    const now = Date.now();
    const head = value.indexOf("\n");
    const [first, , address] = value.slice(0, head).split(" ") as [string, string, string];
    const isOfUser = address.includes(PROFILES);
    const waited = now - Number.parseInt(key, 36);
    if (+first ? now - +first > REMEMBERED_MS : waited > KEPT_MS) {
      drop(key, "no answer in time");
      return;
    }
    const body = value.slice(head + 1);
    // While offline nothing can arrive, so the batch does not count as sent.
    const sent = +first || (globalThis.navigator?.onLine === false ? 0 : now);
    const claim = (until: number) => place.set(key, `${sent} ${until} ${address}\n${body}`);
    claim(now + (isLeaving ? LAST_CLAIM_MS : CLAIM_MS));
    const target = `${address}${address.includes("?") ? "&" : "?"}sent_at=${now}`;
    let asked = 0;
    let why: unknown;
    try {
      if (isLeaving && !("keepalive" in Request.prototype)) {
        // A beacon gets no response, so the batch is sent again later.
        navigator.sendBeacon(target, body);
        return;
      }
      const response = await fetch(target, {
        method: "POST",
        body,
        ...(headers && { headers }),
        keepalive: !!isLeaving,
        signal: AbortSignal.timeout?.(ANSWER_MS) ?? null,
      });
      const answer = await response.json().catch(() => ({}));
      // A response without a count comes not from a node but from an intermediary, such as a login
      // page or a proxy.
      if (answer.count >= 0) {
        place.remove(key);
        // Keep backing off while a rejected batch is still waiting.
        if (!place.get(failed)) pause = 0;
        if (answer.rejected?.[0]) {
          mishaps++;
          console.warn("tallymesh: rejected", answer.rejected);
        }
        if (!isOfUser) onAnswer?.(answer);
        return;
      }
      if ((response.status === 400 && answer.code) || response.status === 413) {
        // One bad event must not take the others with it. A 400 that is not from a node is about
        // the request, usually its cookies.
        const events = body.split("\n");
        const half = events.length >> 1;
        if (half) {
          put(events.slice(0, half), address);
          put(events.slice(half), address);
          place.remove(key);
        } else drop(key, answer.detail ?? `status ${response.status}`);
        return;
      }
      asked = answer.retry_after_ms || Number(response.headers.get("retry-after")) * 1_000 || 0;
      // Events wait for user properties only through a brief outage: the key may not allow them,
      // or an old node may not accept them. They are sent again when the claim expires.
      if (isOfUser && ((response.status < 500 && !asked) || waited + asked > USER_WAIT_MS)) return;
      why = answer.detail ?? `status ${response.status}`;
      // A server that is down or busy implies nothing about this particular batch.
      if (response.status >= 400 && response.status < 500 && !asked) failed = key;
    } catch (error) {
      // It may have arrived.
      why = error;
    }
    if (!pause) onTrouble?.(why);
    if (place.get(key)) claim(0);
    pause = Math.min(2 * pause || PAUSE_MIN_MS, PAUSE_MAX_MS);
    // Add jitter, so that clients do not all retry at the same moment.
    const wait = Math.max(Math.min(asked, ASKED_PAUSE_MAX_MS), pause) * (1 + Math.random() / 2);
    quietUntil = performance.now() + wait;
  };

  const run = async () => {
    clearTimeout(again);
    let left = quietUntil - performance.now();
    while (left <= 0) {
      const keys = place.keys().sort();
      // A batch that an intermediary keeps rejecting must not block the others: they go first
      // before it is retried.
      current = keys.find((key) => key > failed && isFree(key)) ?? keys.find(isFree) ?? "";
      if (!current) break;
      await send(current);
      left = quietUntil - performance.now();
    }
    current = "";
    // The remaining batches are claimed by tabs that may have closed.
    if (place.keys()[0]) again = later(drain, left > 0 ? left : LAST_CLAIM_MS);
  };
  /** Each call queues a full pass over the waiting batches. */
  const drain = () => {
    running = running.then(run).catch(console.warn);
    return running;
  };
  const go = () => {
    seal();
    if (quietUntil <= performance.now()) drain();
  };
  const resume = () => {
    quietUntil = 0;
    failed = "";
    seal();
    return drain();
  };

  const sendAll = () => {
    seal();
    for (const key of place.keys()) if (key === current || isFree(key)) void send(key, true);
    current = "";
  };

  return {
    add(event, isOfUser) {
      try {
        const line = JSON.stringify(event);
        const size = new TextEncoder().encode(line).length + 1;
        if (isOfUser) {
          seal();
          put([line], url.replace("/v1/events", PROFILES));
        } else {
          if (bytes + size > batchBytes) go();
          lines.push(line);
          bytes += size;
        }
        gathering ??= later(go, GATHER_MS);
        // Other listeners may learn after this client that the page is closing, and track more
        // events.
        if (performance.now() - leftAt < GATHER_MS) sendAll();
      } catch (error) {
        lost(1, String(error));
      }
    },
    async flush(withinMs = FLUSH_MS) {
      const until = performance.now() + withinMs;
      const known = reported;
      // The first attempt ignores any pause; later ones respect it.
      for (let look = resume; ; look = drain) {
        let timer: ReturnType<typeof setTimeout> | undefined;
        const wait = (ms: number) =>
          new Promise<void>((done) => {
            timer = setTimeout(done, ms);
          });
        await Promise.race([look(), wait(until - performance.now())]);
        clearTimeout(timer);
        const isEmpty = !place.keys().some((key) => key.includes(me));
        const left = until - performance.now();
        if (isEmpty || left <= 0) {
          reported = mishaps;
          return isEmpty && mishaps === known;
        }
        await wait(Math.min(Math.max(quietUntil - performance.now(), LOOK_MS), left));
      }
    },
    leave() {
      leftAt = performance.now();
      sendAll();
    },
    look: drain,
    resume,
    waiting: () =>
      place.keys().reduce((events, key) => events + countOf(place.get(key) ?? ""), lines.length),
  };
}
