// Lists and reports that are requested only if the user may read them, so that a page can leave out what is forbidden.

import { useMemo } from "preact/hooks";
import { review, useReviews } from "./access";
import { type Query, request } from "./client";
import { type Live, type Source, useLive } from "./live";
import { type Polled, usePolled } from "./poll";
import { type KubeObject, pathOf, type Resource } from "./resources";

export interface Readable<T> extends Live<T> {
  objects: T[];
  isForbidden: boolean;
  /** Loaded whole, so that what it lacks does not exist. */
  isComplete: boolean;
}

/** Empty if `resource` is undefined, as when its CRD is not installed. */
export function useReadable<T = KubeObject>(
  resource: Resource | undefined,
  namespace: string,
  options: Omit<Source, "path"> = {},
): Readable<T> {
  const scope = resource?.namespaced ? namespace : "";
  useReviews(scope);
  const may = resource && review(scope, { verb: "list", group: resource.group, resource: resource.plural });
  const live = useLive<T>(resource && may ? { path: pathOf(resource, scope), ...options } : undefined);
  const isPending = !!resource && may === undefined;
  return useMemo(() => {
    const isForbidden = may === false || live.error?.status === 403;
    const [loading, error] = [live.loading || isPending, isForbidden ? undefined : live.error];
    const isComplete = !!may && !loading && (!live.error || (live.error.isTemporary && live.rows.length > 0));
    return { ...live, loading, error, objects: live.rows.map((it) => it.object), isForbidden, isComplete };
  }, [live, may, isPending]);
}

/** Like `useRequest`, but requests nothing unless `isAllowed`. */
export function useRequestIf<T>(
  isAllowed: boolean | undefined,
  path: string,
  seconds: number,
  query: Query = {},
): Polled<T> {
  const load = async (signal: AbortSignal) => (isAllowed ? request<T>(path, { query, signal }) : undefined);
  return usePolled(JSON.stringify([!!isAllowed, path, query]), seconds, load) as Polled<T>;
}
