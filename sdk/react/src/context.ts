import { pathOf, type Question, Reader } from "@tallymesh/client/read";
import { QueryClient, QueryClientContext } from "@tanstack/react-query";
import {
  createContext,
  createElement,
  type ReactNode,
  useContext,
  useMemo,
  useSyncExternalStore,
} from "react";

/** Without a provider the node that the page came from is asked. */
const ReaderContext = createContext(new Reader());

/** Sets the node that the components below query. Create the reader once, outside of components. */
export function TallymeshProvider({ reader, children }: { reader: Reader; children?: ReactNode }) {
  return createElement(ReaderContext.Provider, { value: reader }, children);
}

export const useReader = (): Reader => useContext(ReaderContext);

/**
 * Answers are cached per reader. On a server, which renders pages for many people, they are cached
 * for one page only.
 */
const kept = new WeakMap<Reader, QueryClient>();
function keptBy(reader: Reader): QueryClient {
  if (!("document" in globalThis)) return new QueryClient();
  const known = kept.get(reader) ?? new QueryClient();
  kept.set(reader, known);
  return known;
}

/** The application's own `QueryClient` if it has one. */
export function useQueries(reader: Reader): QueryClient {
  const own = useMemo(() => keptBy(reader), [reader]);
  return useContext(QueryClientContext) ?? own;
}

const never = () => false;

/** Whether the answer to this query is updated live; without a query, whether any answer is. */
export function useIsLive(question?: Question): boolean {
  const { feed } = useReader();
  const path = question && pathOf(question);
  const subscribe = useMemo(() => (listener: () => void) => feed.subscribe(listener), [feed]);
  return useSyncExternalStore(subscribe, () => feed.isLive(path), never);
}
