// Guesses an event's role (page view, order, request, error and so on) from its name, because teams
// use different names for the same thing.

/** Returns the most frequent name that matches a pattern; earlier patterns take priority. */
const first = (names: readonly string[], ...patterns: RegExp[]): string | undefined =>
  patterns
    .map((pattern) => names.find((name) => pattern.test(name)))
    .find((name) => name !== undefined);

export const pageOf = (names: readonly string[]) =>
  first(
    names,
    /^\$?page_?views?$/i,
    /^(page|screen)[ _]?(viewed|view|visited|opened)$/i,
    /^\$?(screen|page|visit)$/i,
  );

export const featureOf = (names: readonly string[]) =>
  first(names, /^feature[ _]used$/i, /^feature[ _](clicked|opened|viewed)$/i);

export const signUpOf = (names: readonly string[]) =>
  first(names, /^(user[ _])?sign(ed)?[ _]?up$/i, /^account[ _]created$/i);

export const orderOf = (names: readonly string[]) =>
  first(
    names,
    /^purchases?$/i,
    /^(order|checkout)[ _](completed|placed|paid|created)$/i,
    /^payment[ _](succeeded|completed|received)$/i,
    /^(invoice[ _]paid|subscription[ _]started|sale)$/i,
  );

export const requestOf = (names: readonly string[]) =>
  first(
    names,
    /^(api|http)[ _]?(request|call)s?$/i,
    /^requests?$/i,
    /^(request|call)[ _](completed|finished|served)$/i,
  );

const ERRORS_MAX = 5;
/** Returns the event names that indicate an error of any kind. */
export const errorsOf = (names: readonly string[]): string[] =>
  names
    .filter((name) => /(^|[ _$])(error|exception|crash|failure|failed)(s|ed)?($|[ _])/i.test(name))
    .slice(0, ERRORS_MAX);

/** Returns the errors of requests, or else the general ones: a failed payment is no failed request. */
export function requestErrorsOf(names: readonly string[]): string[] {
  const own = errorsOf(names.filter((name) => /^(api|http|request|server)[ _]/i.test(name)));
  const general = errorsOf(names.filter((name) => /error|exception/i.test(name)));
  return own.length ? own : general;
}

/** Returns the event that starts something, however its name is spaced or cased. */
export const startOf = (names: readonly string[], what: RegExp) =>
  names.find((name) => what.test(BEGUN.exec(name)?.[1] ?? ""));

const BEGUN = /^(.+)[ _](started|begun|initiated)$/i;
const DONE = ["completed", "finished", "succeeded", "done"];

export interface Pair {
  what: string;
  begun: string;
  done: string;
}

/** Returns pairs of start and completion events, with sign-up first. */
export function pairsOf(names: readonly string[]): Pair[] {
  const pairs = names.flatMap((begun): Pair[] => {
    const what = BEGUN.exec(begun)?.[1];
    const ends = DONE.flatMap((end) => [`${what}_${end}`, `${what} ${end}`]);
    const done =
      what && names.find((name) => ends.some((end) => end.toLowerCase() === name.toLowerCase()));
    return done ? [{ what, begun, done }] : [];
  });
  const rank = ({ what }: Pair) =>
    /^sign/i.test(what) ? 0 : /^(checkout|order|purchase)/i.test(what) ? 1 : 2;
  return pairs.sort((a, b) => rank(a) - rank(b));
}

/** Returns the event names to sample: those with a known role, or else the most frequent one. */
export function telling(names: readonly string[]): string[] {
  const played = [pageOf(names), orderOf(names), requestOf(names)].filter(
    (name) => name !== undefined,
  );
  return [...new Set([...played, ...names.slice(0, 1)])];
}

/** `sign_up` as `Sign up`. */
export function spoken(name: string): string {
  const text = name
    .replace(/^\$/, "")
    .replace(/[_\s]+/g, " ")
    .trim();
  return text.charAt(0).toUpperCase() + text.slice(1);
}
