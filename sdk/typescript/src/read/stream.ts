// A replacement for `EventSource` that sends the API key in a header. The browser's own cannot send
// headers, and would need the key in the URL.
import type { Stream } from "./live.js";

export const CONNECTING = 0;
export const OPEN = 1;
export const CLOSED = 2;

/** The delay before reopening a broken stream, unless the stream set its own, in milliseconds. */
const RETRY_MS = 3_000;

interface Told {
  type: string;
  data: string;
  id: string | undefined;
  retryMs: number | undefined;
}

/** Parses one event according to the HTML standard; returns null for an empty one. */
export function parsed(block: string): Told | null {
  const told: Told = { type: "message", data: "", id: undefined, retryMs: undefined };
  const data: string[] = [];
  for (const line of block.split(/\r\n|\r|\n/)) {
    const colon = line.indexOf(":");
    if (colon === 0 || line === "") continue;
    const field = colon < 0 ? line : line.slice(0, colon);
    const value = colon < 0 ? "" : line.slice(colon + 1).replace(/^ /, "");
    if (field === "event") told.type = value;
    else if (field === "data") data.push(value);
    else if (field === "id") told.id = value;
    else if (field === "retry" && /^\d+$/.test(value)) told.retryMs = Number(value);
  }
  told.data = data.join("\n");
  return data.length || told.id !== undefined || told.retryMs !== undefined ? told : null;
}

export class KeyedStream implements Stream {
  readyState = CONNECTING;
  readonly #listeners = new Map<string, ((event: MessageEvent) => void)[]>();
  readonly #end = new AbortController();
  #lastId = "";
  #retryMs = RETRY_MS;

  constructor(
    url: string,
    headers: Record<string, string>,
    ask: typeof fetch = (...args) => fetch(...args),
  ) {
    void this.#run(url, headers, ask);
  }

  addEventListener(type: string, listener: (event: MessageEvent) => void): void {
    this.#listeners.set(type, [...(this.#listeners.get(type) ?? []), listener]);
  }

  close(): void {
    this.readyState = CLOSED;
    this.#end.abort();
  }

  #say(type: string, data = ""): void {
    const event = new MessageEvent(type, { data, lastEventId: this.#lastId });
    for (const listener of this.#listeners.get(type) ?? []) listener(event);
  }

  /** The stream may be closed between any two lines of the loop. */
  #isClosed(): boolean {
    return this.readyState === CLOSED;
  }

  async #run(url: string, headers: Record<string, string>, ask: typeof fetch): Promise<void> {
    while (!this.#isClosed()) {
      try {
        const last: Record<string, string> = this.#lastId ? { "last-event-id": this.#lastId } : {};
        const response = await ask(url, {
          headers: { ...headers, ...last, accept: "text/event-stream" },
          cache: "no-store",
          signal: this.#end.signal,
        });
        if (!response.ok || !response.body) {
          // The request was rejected, and a retry would be too.
          this.close();
          this.#say("error");
          return;
        }
        this.readyState = OPEN;
        this.#say("open");
        await this.#read(response.body);
      } catch {
        // The node is gone, or the stream was closed here.
      }
      if (this.#isClosed()) return;
      this.readyState = CONNECTING;
      this.#say("error");
      await new Promise((done) => setTimeout(done, this.#retryMs));
    }
  }

  async #read(body: ReadableStream<Uint8Array>): Promise<void> {
    const reader = body.getReader();
    const decoder = new TextDecoder();
    let text = "";
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      text += decoder.decode(value, { stream: true });
      const blocks = text.split(/\r\n\r\n|\n\n|\r\r/);
      text = blocks.pop() ?? "";
      for (const block of blocks) {
        const told = parsed(block);
        if (told?.id !== undefined) this.#lastId = told.id;
        if (told?.retryMs !== undefined) this.#retryMs = told.retryMs;
        if (told?.data) this.#say(told.type, told.data);
      }
    }
  }
}
