// What an application calls, the same in browsers and in Node.
import { type Ack, type Outbox, randomId } from "./outbox.js";

/** What an event may carry beside its properties. */
export interface Fields {
  /** A number to sum up, average, or take quantiles of: a price, a duration. */
  value?: number | undefined;
  /** Who did it; in browsers `identify` says so for every event. */
  user_id?: string | number | null | undefined;
  anonymous_id?: string | undefined;
  session_id?: string | undefined;
  /** When it happened, if not now. */
  timestamp?: Date | number | string | undefined;
  /** The same id counts once. One is made where there is none. */
  event_id?: string | undefined;
  source?: string | undefined;
  device_type?: string | undefined;
  country_code?: string | undefined;
  /** How many events this one stands for. */
  weight?: number | undefined;
}

/** Any name, any properties: what a client knows that was given no map of events. */
export type AnyEvents = Record<string, Record<string, unknown>>;
/** Events by name, each with its properties; works for interfaces, too. */
export type EventMap<E> = { [N in keyof E]: object };
/** Properties may be left out where none is required. */
type Details<P> =
  Record<never, never> extends P
    ? [properties?: P, fields?: Fields]
    : [properties: P, fields?: Fields];

export interface Options {
  /** Any node, or a path of your own site that leads to one. */
  url?: string | undefined;
  /** A key that may send events. */
  key?: string | undefined;
  /** The `source` of all events. */
  source?: string | undefined;
  /** In browsers: whether to count page views. */
  pages?: boolean | undefined;
  /**
   * In browsers: `false` keeps nothing in the browser. Each page is a visitor of its own then, and
   * what was not sent when it closes is lost.
   */
  storage?: boolean | undefined;
  /** Hears what became of each batch. */
  onAnswer?: ((answer: Ack) => void) | undefined;
  /** Hears of events that are given up, and why; else the console does. */
  onLost?: ((events: number, why: string) => void) | undefined;
}

export interface Client<E extends EventMap<E> = AnyEvents> {
  /** Never throws, and never waits. */
  track<N extends keyof E & string>(event: N, ...details: Details<E[N]>): void;
  /**
   * Who causes the events from now on; `null` after a log-out, which also begins a new visitor.
   * With `properties`, what is known of them, by which metrics can count; one that is `null` is
   * taken away, and others stay as they are.
   */
  identify(user: string | number | null, properties?: Record<string, unknown>): void;
  /**
   * Sends what waits. `true` when all of it is counted, `false` when the time was over first (10 s,
   * unless it is given in milliseconds).
   */
  flush(withinMs?: number): Promise<boolean>;
}

/**
 * Whoever passes on an id that there is not says nothing: the event keeps its own, by which it
 * counts once.
 */
const said = (fields: Fields | undefined) =>
  Object.fromEntries(Object.entries(fields ?? {}).filter(([, value]) => value !== undefined));

/** `common` is what every event has at that moment. */
export function client<E extends EventMap<E>>(
  box: Outbox,
  common: () => object,
  become: (user: string | number | null) => void,
): Client<E> {
  const run = randomId();
  let events = 0;
  return {
    track: (event, ...[properties, fields]) =>
      box.add({
        event_id: `${run}-${(events++).toString(36)}`,
        event,
        timestamp: Date.now(),
        ...common(),
        ...said(fields),
        properties,
      }),
    identify(user, properties) {
      become(user);
      if (user !== null && properties)
        box.add({ user_id: user, timestamp: Date.now(), properties }, true);
    },
    flush: box.flush,
  };
}
