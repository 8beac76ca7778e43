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
 * All readers of a page share one cache, because a mounted component stays with the first cache
 * that it used. On a server, which renders pages for many people, each gets a new one.
 */
const ofPage = "document" in globalThis ? new QueryClient() : undefined;

/** The application's own `QueryClient` if it has one. */
export function useQueries(): QueryClient {
  const own = useMemo(() => ofPage ?? new QueryClient(), []);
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
