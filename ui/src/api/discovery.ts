// The kinds that the server offers, from aggregated discovery.

import type { ObjectMeta } from "kubernetes-types/meta/v1";
import { request } from "./client";
import type { Catalog, Resource } from "./resources";

const DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

interface Discovered {
  resource: string;
  responseKind?: { kind: string };
  scope: string;
  verbs?: string[];
  shortNames?: string[];
  subresources?: { subresource: string }[];
}

interface Groups {
  items?: { metadata?: ObjectMeta; versions?: { version: string; resources?: Discovered[] }[] }[];
}

/** Every kind that can be listed, in its preferred version. */
export async function discover(signal: AbortSignal): Promise<Catalog> {
  const lists = await Promise.all(["/api", "/apis"].map((it) => request<Groups>(it, { accept: DISCOVERY, signal })));
  const catalog = new Map<string, Resource>();
  for (const item of lists.flatMap((list) => list.items ?? [])) {
    const group = item.metadata?.name ?? "";
    for (const { version, resources = [] } of item.versions ?? []) {
      for (const it of resources) {
        const id = group ? `${it.resource}.${group}` : it.resource;
        if (catalog.has(id) || !it.responseKind?.kind || !it.verbs?.includes("list")) continue;
        catalog.set(id, {
          id,
          group,
          version,
          plural: it.resource,
          kind: it.responseKind.kind,
          namespaced: it.scope === "Namespaced",
          verbs: it.verbs,
          shortNames: it.shortNames ?? [],
          subresources: (it.subresources ?? []).map((sub) => sub.subresource),
        });
      }
    }
  }
  return catalog;
}
