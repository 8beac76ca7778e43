import { type Answer, answerOf } from "./answer.js";
import { LiveFeed } from "./live.js";
import { pathOf, type Question, queryString } from "./query.js";
import { fetchJson, Problem, problemOf } from "./request.js";
import { KeyedStream } from "./stream.js";
import { asQuery, Together } from "./together.js";

export interface ReaderOptions {
  /** The URL of any node, or of a proxy in front of one; by default the page's origin. */
  url?: string | undefined;
  /**
   * A key that allows these queries. Anybody can see it in a page, so use one that allows nothing
   * else.
   */
  key?: string | undefined;
  /**
   * Returns the current user's key. It is sent in a header, so it appears in no URL or log. For
   * pages that a node serves itself. It may be renewed, but another user needs another reader:
   * answers and the open stream stay those of the earlier key.
   */
  sessionKey?: (() => string | null) | undefined;
  /**
   * Batches simultaneous queries into one request. For pages with many queries that the node serves
   * itself: other origins would have to be allowed first.
   */
  isTogether?: boolean | undefined;
  /** Called with the time that each answer took, in milliseconds. */
  onAnswer?: ((tookMs: number) => void) | undefined;
  /** Called with the reason when the node does not answer a query. */
  onProblem?: ((problem: Problem) => void) | undefined;
}

/** The pause before retrying a failed query doubles from the minimum up to the maximum. */
const AGAIN_MIN_MS = 2_000;
const AGAIN_MAX_MS = 60_000;
/** How often a watched query is asked again while the stream does not update it. */
const POLL_MS = 10_000;

/** Whether the same query may succeed later. An unknown metric appears with its first event. */
export const mayBeAnsweredLater = (error: unknown): boolean =>
  !(error instanceof Problem) || error.body.status >= 500 || [404, 429].includes(error.body.status);

const authorization = (key: string) => ({ authorization: `Bearer ${key}` });

/**
 * Queries a node and receives live updates. It keeps no connection open until something is watched.
 */
export class Reader {
  static #made = 0;
  /** Tells readers apart, without saying where or with which key they ask. */
  readonly id = Reader.#made++;
  readonly feed: LiveFeed;
  readonly #url: string;
  readonly #key: string | undefined;
  readonly #sessionKey: () => string | null;
  readonly #together: Together | undefined;
  readonly #onAnswer: (tookMs: number) => void;
  readonly #onProblem: (problem: Problem) => void;

  constructor({
    url = "",
    key,
    sessionKey = () => null,
    isTogether = false,
    onAnswer = () => {},
    onProblem = () => {},
  }: ReaderOptions = {}) {
    this.#url = url.replace(/\/$/, "");
    this.#key = key;
    this.#sessionKey = sessionKey;
    this.#onAnswer = onAnswer;
    this.#onProblem = onProblem;
    if (isTogether) {
      this.#together = new Together((init) => {
        const inHead = sessionKey() ?? key;
        const headers = {
          ...(init.headers as Record<string, string>),
          ...(inHead && authorization(inHead)),
        };
        return fetch(`${this.#url}/v1/query`, { ...init, headers });
      });
    }
    this.feed = new LiveFeed((path) => {
      const session = sessionKey();
      if (!session) return new EventSource(this.#address(path, key));
      return new KeyedStream(this.#address(path, undefined), authorization(session));
    });
  }

  #address(path: string, key: string | undefined): string {
    return `${this.#url}/v1/${path}${key ? `&key=${encodeURIComponent(key)}` : ""}`;
  }

  /**
   * Runs a query. With `isOld`, a cached answer is acceptable, and the receipt gives its age.
   * Shards that do not answer are left out, which the receipt also reports.
   */
  async ask(
    question: Question,
    { signal, isOld = false }: { signal?: AbortSignal; isOld?: boolean } = {},
  ): Promise<Answer> {
    const start = performance.now();
    if (this.#together && "metric" in question) {
      const query = {
        ...asQuery(queryString(question)),
        partial: "allow",
        ...(isOld ? { cache: "on" } : {}),
      };
      try {
        const answer = answerOf(await this.#together.ask(query, signal));
        this.#onAnswer(performance.now() - start);
        return answer;
      } catch (error) {
        if (error instanceof Problem) this.#onProblem(error);
        throw error;
      }
    }
    // In a page the key goes in the URL: a header would need a preflight request, and intermediate
    // caches could not tell the answers apart.
    const session = this.#sessionKey();
    const isInAddress = !session && "document" in globalThis;
    const address = this.#address(
      `${pathOf(question)}${isOld ? "&cache=on" : ""}&partial=allow`,
      isInAddress ? this.#key : undefined,
    );
    const inHead = session ?? (isInAddress ? undefined : this.#key);
    const { response, body } = await fetchJson(address, {
      ...(signal && { signal }),
      ...(inHead && { headers: authorization(inHead) }),
    });
    if (!response.ok) {
      const problem = problemOf(response, body);
      this.#onProblem(problem);
      throw problem;
    }
    this.#onAnswer(performance.now() - start);
    return answerOf(body);
  }

  /**
   * Calls `onAnswer` with the answer and every update, until the returned function is called.
   * Permanent errors go to `onProblem`; transient ones are retried. Lasting ones, such as an
   * archived file, are both reported and retried.
   */
  watch(
    question: Question,
    onAnswer: (answer: Answer) => void,
    onProblem: (problem: unknown) => void = console.error,
  ): () => void {
    const path = pathOf(question);
    const gone = new AbortController();
    let stop: (() => void) | undefined;
    let pauseMs = AGAIN_MIN_MS;
    let timer: ReturnType<typeof setTimeout> | undefined;
    const poll = async () => {
      let answer: Answer | undefined;
      if (this.feed.isLeftOut(path)) {
        try {
          // The node's cached answer may be older than what the stream has delivered.
          const isOld = this.feed.freshMs(path) === 0;
          answer = await this.ask(question, { signal: gone.signal, isOld });
        } catch (error) {
          if (!mayBeAnsweredLater(error)) return onProblem(error);
          if (error instanceof Problem && error.isLasting) onProblem(error);
        }
        if (gone.signal.aborted) return;
      }
      timer = setTimeout(poll, POLL_MS);
      if (answer && !this.feed.isLive(path)) onAnswer(answer);
    };
    // Only stream queries that were answered: one bad query would get the whole stream rejected.
    const begin = async () => {
      let answer: Answer;
      try {
        answer = await this.ask(question, { signal: gone.signal, isOld: true });
      } catch (error) {
        if (gone.signal.aborted) return;
        if (!mayBeAnsweredLater(error)) {
          onProblem(error);
          return;
        }
        setTimeout(begin, pauseMs);
        pauseMs = Math.min(2 * pauseMs, AGAIN_MAX_MS);
        if (error instanceof Problem && error.isLasting) onProblem(error);
        return;
      }
      if (gone.signal.aborted) return;
      stop = this.feed.watch(path, onAnswer);
      timer = setTimeout(poll, POLL_MS);
      // The stream may already have given other watchers a newer answer than the node's cached one,
      // and will not repeat it.
      onAnswer(this.feed.current(path) ?? answer);
    };
    void begin();
    return () => {
      gone.abort();
      clearTimeout(timer);
      stop?.();
    };
  }
}
