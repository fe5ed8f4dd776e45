// The names of the objects that the user may list, for searching.

import { useEffect, useState } from "preact/hooks";
import { request } from "./client";
import { type KubeObject, pathOf, type Resource } from "./resources";

const METADATA = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";
const PAGE = 2500;
const MAX_PER_KIND = 20_000;
/** Leaves some of the browser's six connections to the page. */
const AT_ONCE = 4;

export interface Scope {
  resource: Resource;
  namespace: string;
}

export interface Name extends Scope {
  name: string;
}

export interface Names {
  names: Name[];
  loading: boolean;
  /** Some kind could not be listed, or has too many objects. */
  isPartial: boolean;
}

/** Lists each scope once, and keeps only the names. */
export function useNames(scopes: Scope[]): Names {
  const key = JSON.stringify(scopes);
  const [state, setState] = useState<Names & { key?: string }>({ names: [], loading: false, isPartial: false });
  useEffect(() => {
    const abort = new AbortController();
    const { signal } = abort;
    const queue = JSON.parse(key) as Scope[];
    let [names, isPartial] = [[] as Name[], false];
    const publish = (loading: boolean) => signal.aborted || setState({ key, names, loading, isPartial });
    const list = async ({ resource, namespace }: Scope) => {
      let [next, seen] = [undefined as string | undefined, 0];
      do {
        const page = await request<{ items: KubeObject[] | null; metadata?: { continue?: string } }>(
          pathOf(resource, namespace),
          { query: { limit: String(PAGE), continue: next }, accept: METADATA, signal },
        );
        const items = page.items ?? [];
        names = names.concat(
          items.map(({ metadata: it }) => ({ resource, namespace: it?.namespace ?? "", name: it?.name ?? "" })),
        );
        next = page.metadata?.continue;
        seen += PAGE;
        publish(true);
      } while (next && seen < MAX_PER_KIND);
      if (next) isPartial = true;
    };
    const work = async () => {
      for (let scope; !signal.aborted && (scope = queue.shift());) await list(scope).catch(() => (isPartial = true));
    };
    void Promise.all(Array.from({ length: AT_ONCE }, work)).then(() => publish(false));
    return () => abort.abort();
  }, [key]);
  return { ...state, loading: state.loading || state.key !== key };
}
