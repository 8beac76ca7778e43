import { type Answer, answerOf } from "./answer.js";
import { LiveFeed } from "./live.js";
import { pathOf, type Question, queryString } from "./query.js";
import { fetchJson, Problem, problemOf } from "./request.js";
import { KeyedStream } from "./stream.js";
import { asQuery, Together } from "./together.js";

export interface ReaderOptions {
  /** Any node, or what stands before one; without it where the page came from. */
  url?: string | undefined;
  /**
   * A key that may ask these questions. In a page anybody can see it: take one that can do nothing
   * else.
   */
  key?: string | undefined;
  /**
   * The key of whoever uses the page, at each moment: it goes in a header, and so into no address
   * and no log. For pages that a node serves itself.
   */
  sessionKey?: (() => string | null) | undefined;
  /**
   * Questions that are asked at once go in one request. For pages with many of them, that come from
   * the node itself: others would have to be allowed first.
   */
  isTogether?: boolean | undefined;
  /** Hears how long each answer took, in milliseconds. */
  onAnswer?: ((tookMs: number) => void) | undefined;
  /** Hears why the node did not answer a question. */
  onProblem?: ((problem: Problem) => void) | undefined;
}

/** The pause before a question that failed is asked again doubles from the least up to the most. */
const AGAIN_MIN_MS = 2_000;
const AGAIN_MAX_MS = 60_000;

/**
 * Whether the same question may be answered later. A metric that is not known yet is there with its
 * first event.
 */
export const mayBeAnsweredLater = (error: unknown): boolean =>
  !(error instanceof Problem) || error.body.status >= 500 || [404, 429].includes(error.body.status);

const authorization = (key: string) => ({ authorization: `Bearer ${key}` });

/** Asks a node, and hears from it. It holds nothing open until something is watched. */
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
   * `isOld`: an answer that the node keeps will do, as old as its receipt says. Shards that do not
   * answer are left out; the receipt says so, too.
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
    // In a page the key is a part of the address: a header would have to be asked for first, and no
    // cache in between could tell the answers apart.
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
   * `onAnswer` gets the answer and every later one, until the returned function is called. What
   * makes no sense is told to `onProblem`; what may pass is tried again.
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
    // Only what is answered goes on the stream: one bad question would have it refused for all.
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
        return;
      }
      if (gone.signal.aborted) return;
      stop = this.feed.watch(path, onAnswer);
      // What others have heard already may be newer than what the node had kept, and is not told
      // again.
      onAnswer(this.feed.current(path) ?? answer);
    };
    void begin();
    return () => {
      gone.abort();
      stop?.();
    };
  }
}
