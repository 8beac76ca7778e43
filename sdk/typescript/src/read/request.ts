import { isProblem, type ProblemBody } from "./answer.js";

/** The longest pause that is worth waiting out before an error is shown. */
const WAIT_MAX_MS = 60_000;

/** An error response from the node, with a human-readable message. */
export class Problem extends Error {
  readonly body: ProblemBody;
  constructor(body: ProblemBody) {
    super(body.detail ?? body.title);
    this.name = "Problem";
    this.body = body;
  }

  /** Whether the node expects the cause to last for minutes, as with an archived file. */
  get isLasting(): boolean {
    return (this.body.retry_after_ms ?? 0) > WAIT_MAX_MS;
  }
}

/** No answer at all: the node is gone, or the network is. */
export class Unreachable extends Error {
  constructor(cause: unknown) {
    super("The node does not answer", { cause });
    this.name = "Unreachable";
  }
}

/**
 * A request may take this long before it counts as unanswered, in milliseconds; the node's own
 * limit is 30 s.
 */
const REQUEST_TIMEOUT_MS = 35_000;

/** Fetches a response, whatever its status, and parses its body as JSON; null if it is not JSON. */
export async function fetchJson(
  url: string,
  init: RequestInit = {},
  reviver?: Parameters<typeof JSON.parse>[1],
): Promise<{ response: Response; body: unknown }> {
  const timeout = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  try {
    // Browsers before 2024 cannot join signals.
    const signal = init.signal
      ? (AbortSignal.any?.([timeout, init.signal]) ?? init.signal)
      : timeout;
    const response = await fetch(url, { ...init, signal });
    const text = await response.text();
    return { response, body: parsed(text, reviver) };
  } catch (error) {
    if (init.signal?.aborted) throw error;
    throw new Unreachable(error);
  }
}

export function problemOf({ status, statusText }: Response, body: unknown): Problem {
  return new Problem(
    isProblem(body) ? body : { title: statusText || `Status ${status}`, status, code: "unknown" },
  );
}

export function parsed(text: string, reviver?: Parameters<typeof JSON.parse>[1]): unknown {
  try {
    return JSON.parse(text, reviver);
  } catch {
    return null;
  }
}
