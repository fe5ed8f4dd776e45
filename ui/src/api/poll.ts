// Repeats a request, for what cannot be watched. A hidden tab does not poll.

import { useEffect, useRef, useState } from "preact/hooks";
import { type ApiError, asApiError, type Query, request, sleep } from "./client";

export interface Polled<T> {
  /** The last answer, also while the server cannot be reached. */
  data?: T;
  error?: ApiError;
}

/** Starts again whenever `key` changes. */
export function usePolled<T>(key: string, seconds: number, load: (signal: AbortSignal) => Promise<T>): Polled<T> {
  const [state, setState] = useState<Polled<T> & { key?: string }>({});
  const newest = useRef(load);
  useEffect(() => {
    newest.current = load;
  });
  useEffect(() => {
    const abort = new AbortController();
    const { signal } = abort;
    const poll = async () => {
      let data: T | undefined;
      while (!signal.aborted) {
        let error: ApiError | undefined;
        try {
          data = await newest.current(signal);
        } catch (thrown) {
          error = asApiError(thrown);
          if (!error.isTemporary) data = undefined;
        }
        if (!signal.aborted) setState({ key, data, error });
        await sleep(1000 * (error?.isTemporary ? 2 : seconds), signal);
        while (document.hidden && !signal.aborted) await sleep(500, signal);
      }
    };
    void poll();
    return () => abort.abort();
  }, [key, seconds]);
  return state.key === key ? state : {};
}

export function useRequest<T>(path: string, seconds: number, query: Query = {}): Polled<T> {
  return usePolled(path + JSON.stringify(query), seconds, (signal) => request<T>(path, { query, signal }));
}
