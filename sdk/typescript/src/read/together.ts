// Batches simultaneous queries, such as those of a page of charts, into one request. Each is
// answered as soon as it is ready, independently of the others.
import { isProblem } from "./answer.js";
import { Problem, parsed, problemOf, Unreachable } from "./request.js";

/** The node's maximum number of queries per request. */
const QUESTIONS_MAX = 32;
/**
 * A node that is silent for this long counts as down, in milliseconds; its own limit per query is
 * 30 s.
 */
const SILENCE_MAX_MS = 35_000;

interface Waiting {
  query: Record<string, unknown>;
  resolve: (answer: unknown) => void;
  reject: (error: unknown) => void;
}

/** One line of the response, or one result from a node that does not stream lines. */
interface Line {
  query?: number;
  answer?: unknown;
  problem?: unknown;
}

/** Converts a query string into an object for the request body. */
export function asQuery(text: string): Record<string, unknown> {
  const params = new URLSearchParams(text);
  const filter = params.getAll("filter");
  return { ...Object.fromEntries(params), ...(filter.length ? { filter } : {}) };
}

export class Together {
  readonly #send: (init: RequestInit) => Promise<Response>;
  #waiting: Waiting[] = [];

  /** `send` posts to the node's `/v1/query`. */
  constructor(send: (init: RequestInit) => Promise<Response>) {
    this.#send = send;
  }

  /** The answer as the node wrote it. */
  ask(query: Record<string, unknown>, signal?: AbortSignal): Promise<unknown> {
    return new Promise((resolve, reject) => {
      const one = { query, resolve, reject };
      if (this.#waiting.push(one) === 1) setTimeout(() => this.#flush());
      signal?.addEventListener("abort", () => reject(signal.reason), { once: true });
    });
  }

  #flush(): void {
    const all = this.#waiting;
    this.#waiting = [];
    for (let i = 0; i < all.length; i += QUESTIONS_MAX)
      void this.#ask(all.slice(i, i + QUESTIONS_MAX));
  }

  async #ask(asked: Waiting[]): Promise<void> {
    const silent = new AbortController();
    let timer: ReturnType<typeof setTimeout> | undefined;
    const listen = () => {
      clearTimeout(timer);
      timer = setTimeout(() => silent.abort(), SILENCE_MAX_MS);
    };
    const take = ({ query, answer, problem }: Line) => {
      const one = asked[query ?? -1];
      if (isProblem(problem)) one?.reject(new Problem(problem));
      else one?.resolve(answer);
    };
    try {
      listen();
      const response = await this.#send({
        method: "POST",
        headers: { "content-type": "application/json", accept: "application/x-ndjson" },
        body: JSON.stringify({ queries: asked.map(({ query }) => query) }),
        signal: silent.signal,
      });
      if (!response.ok || !response.body) throw problemOf(response, parsed(await response.text()));
      if (response.headers.get("content-type")?.includes("application/json")) {
        const { results = [] } = parsed(await response.text()) as { results?: unknown[] };
        for (const [query, result] of results.entries())
          take({ query, answer: result, problem: result });
      } else {
        for await (const line of linesOf(response.body, listen)) take(parsed(line) as Line);
      }
      throw new Error("the answer broke off");
    } catch (error) {
      // Queries that have already been answered are not affected.
      const failure = error instanceof Problem ? error : new Unreachable(error);
      for (const one of asked) one.reject(failure);
    } finally {
      clearTimeout(timer);
    }
  }
}

async function* linesOf(
  body: ReadableStream<Uint8Array>,
  onNews: () => void,
): AsyncGenerator<string> {
  const reader = body.getReader();
  const decoder = new TextDecoder();
  let text = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    onNews();
    text += decoder.decode(value, { stream: true });
    const lines = text.split("\n");
    text = lines.pop() ?? "";
    yield* lines;
  }
}
