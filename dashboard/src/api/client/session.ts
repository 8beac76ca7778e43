// Keeps the API key that this tab logged in with. It is stored in the tab's session storage, never
// in a URL or cookie, and disappears with the tab. The exception is a shared link, which carries
// its own key after the `#`.
const NAME = "key";
/** The path of shared links, which show a dashboard and nothing else. */
const SHOWN = "/show";
export const isShown = (): boolean => globalThis.location?.pathname === SHOWN;
/**
 * A shared link has its key after the `#`, a part that browsers never send, so it is not logged.
 */
const shownWith = isShown()
  ? new URLSearchParams(globalThis.location.hash.slice(1)).get("key")
  : null;
/** Whether the visitor came through a shared link, and so sees only that dashboard. */
export const isGuest = (): boolean => shownWith !== null && isShown();
const listeners = new Set<() => void>();
/** Why the node rejected the current key; null if it has not. */
let wanted: string | null = null;

const tell = () => {
  for (const listener of listeners) listener();
};

export const subscribe = (listener: () => void): (() => void) => {
  listeners.add(listener);
  return () => listeners.delete(listener);
};

export const wantedKey = (): string | null => wanted;

/** Keeps the first key until the page closes, for browsers without storage. */
let held: string | null = null;

export function key(): string | null {
  if (isGuest()) return shownWith;
  try {
    return sessionStorage.getItem(NAME) ?? held;
  } catch {
    // Without storage, a login does not outlast the page.
    return held;
  }
}

export function authorization(of = key()): Record<string, string> {
  return of ? { authorization: `Bearer ${of}` } : {};
}

/**
 * Returns the start of a curl command to show to users. Users who had to log in need a key there
 * too, but the key itself is left out because the text may be shared.
 */
export function curl(): string {
  return key() ? 'curl -H "Authorization: Bearer $TALLYMESH_KEY"' : "curl";
}

/** Records that the node denied access, and why. */
export function wantKey(reason: string): void {
  if (wanted === reason) return;
  wanted = reason;
  tell();
}

/** Once the first key exists, the node requires one, so a tab without a key adopts the new key. */
export function goOnWith(made: string): void {
  if (key()) return;
  held = made;
  try {
    sessionStorage.setItem(NAME, made);
  } catch {}
}

/** Switches keys and fetches everything again: the data on the page may be another tenant's. */
export function logIn(as: string | null): void {
  if (as) sessionStorage.setItem(NAME, as);
  else sessionStorage.removeItem(NAME);
  window.location.reload();
}
