// The key that this tab has logged in with. It is in the tab's own session storage: in no address,
// no cookie, and gone with the tab.
const NAME = "key";
/** Where a dashboard is shown to those who have its link, and nothing else. */
const SHOWN = "/show";
export const isShown = (): boolean => globalThis.location?.pathname === SHOWN;
/** Such a link has its key behind the `#`, which no browser sends or writes into a log. */
const shownWith = isShown()
  ? new URLSearchParams(globalThis.location.hash.slice(1)).get("key")
  : null;
/** Somebody with such a link, who sees that dashboard and nothing else. */
export const isGuest = (): boolean => shownWith !== null && isShown();
const listeners = new Set<() => void>();
/** Why the node wants another key than it was given; null as long as it does not. */
let wanted: string | null = null;

const tell = () => {
  for (const listener of listeners) listener();
};

export const subscribe = (listener: () => void): (() => void) => {
  listeners.add(listener);
  return () => listeners.delete(listener);
};

export const wantedKey = (): string | null => wanted;

/** The first key, in a browser that keeps nothing: until the page goes. */
let held: string | null = null;

export function key(): string | null {
  if (isGuest()) return shownWith;
  try {
    return sessionStorage.getItem(NAME) ?? held;
  } catch {
    // Whoever needs a key cannot stay logged in there.
    return held;
  }
}

export function authorization(of = key()): Record<string, string> {
  return of ? { authorization: `Bearer ${of}` } : {};
}

/**
 * How a command line for people begins. Whoever had to log in needs a key there too; it is not
 * written into a text that gets passed on.
 */
export function curl(): string {
  return key() ? 'curl -H "Authorization: Bearer $TALLYMESH_KEY"' : "curl";
}

/** The node has said no to whoever asks, with this reason. */
export function wantKey(reason: string): void {
  if (wanted === reason) return;
  wanted = reason;
  tell();
}

/**
 * From the first key on the node lets nobody in without one: a tab that had none has this one then.
 */
export function goOnWith(made: string): void {
  if (key()) return;
  held = made;
  try {
    sessionStorage.setItem(NAME, made);
  } catch {}
}

/** Everything is asked anew: what is on the page may be another tenant's. */
export function logIn(as: string | null): void {
  if (as) sessionStorage.setItem(NAME, as);
  else sessionStorage.removeItem(NAME);
  window.location.reload();
}
