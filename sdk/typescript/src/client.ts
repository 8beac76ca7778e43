// The client API that applications call (`track`, `identify`, `flush`) and its options. It is the
// same in browsers and in Node.
import { type Ack, type Outbox, randomId } from "./outbox.js";

/** What an event may carry beside its properties. */
export interface Fields {
  /** A number to sum up, average, or take quantiles of: a price, a duration. */
  value?: number | undefined;
  /** Who did it; in browsers `identify` says so for every event. */
  user_id?: string | number | null | undefined;
  anonymous_id?: string | undefined;
  session_id?: string | undefined;
  /** When it happened, if not now. If this machine's clock is wrong, this is shifted too. */
  timestamp?: Date | number | string | undefined;
  /** Events with the same id count once. An id is generated if none is given. */
  event_id?: string | undefined;
  source?: string | undefined;
  device_type?: string | undefined;
  country_code?: string | undefined;
  /** How many events this one stands for. */
  weight?: number | undefined;
}

/** Any name with any properties: the default for a client without an event map. */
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
   * In browsers: `false` stores nothing in the browser. Each page then counts as a new visitor, and
   * events still unsent when it closes are lost.
   */
  storage?: boolean | undefined;
  /** Called with the result of each batch. */
  onAnswer?: ((answer: Ack) => void) | undefined;
  /** Called when events are dropped, with the reason. By default this is logged to the console. */
  onLost?: ((events: number, why: string) => void) | undefined;
}

export interface Client<E extends EventMap<E> = AnyEvents> {
  /** Never throws, and never waits. */
  track<N extends keyof E & string>(event: N, ...details: Details<E[N]>): void;
  /**
   * Sets the user for all later events; pass `null` after a logout. That, or another user, also
   * starts a new visitor. `properties` describes the user, and metrics can count by them. A `null`
   * property is removed, and those not mentioned stay unchanged.
   */
  identify(user: string | number | null, properties?: Record<string, unknown>): void;
  /**
   * Sends all pending events. Resolves to `true` once all are counted, or `false` after `withinMs`
   * milliseconds (10 s by default). It is also `false` if any were lost or rejected since the last
   * `flush` ended.
   */
  flush(withinMs?: number): Promise<boolean>;
}

/** Drops fields that would overwrite the id and the time, with which an event counts once. */
const said = (fields: Fields | undefined) =>
  Object.fromEntries(
    Object.entries(fields ?? {}).filter(([name, value]) =>
      name === "event_id" || name === "timestamp" ? (value ?? "") !== "" : value !== undefined,
    ),
  );

/** Creates a client. `common` returns the fields that every event gets at that moment. */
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
      if ((user ?? "") !== "" && properties)
        box.add({ user_id: user, timestamp: Date.now(), properties }, true);
    },
    flush: box.flush,
  };
}
