// The kinds that the server offers, from aggregated discovery, and their paths.

import type { ObjectMeta } from "kubernetes-types/meta/v1";
import { request } from "./client";

const DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

export interface KubeObject {
  apiVersion?: string;
  kind?: string;
  metadata?: ObjectMeta;
  spec?: unknown;
  status?: unknown;
}

export interface Resource {
  /** As kubectl names it: `pods`, `deployments.apps`. */
  id: string;
  group: string;
  version: string;
  plural: string;
  kind: string;
  namespaced: boolean;
  verbs: string[];
  shortNames: string[];
  subresources: string[];
}

export type Catalog = ReadonlyMap<string, Resource>;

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

export function byKind(catalog: Catalog, apiVersion: string, kind: string): Resource | undefined {
  const group = apiVersion.includes("/") ? apiVersion.split("/")[0] : "";
  return [...catalog.values()].find((it) => it.group === group && it.kind === kind);
}

export type Location = Pick<Resource, "group" | "version" | "plural">;

export const PODS: Location = { group: "", version: "v1", plural: "pods" };
export const NODES: Location = { ...PODS, plural: "nodes" };
export const EVENTS: Location = { ...PODS, plural: "events" };
export const AUTOSCALERS: Location = { group: "autoscaling", version: "v2", plural: "horizontalpodautoscalers" };
export const metricsOf = ({ plural }: Location): Location => ({ group: "metrics.k8s.io", version: "v1beta1", plural });

export function pathOf(of: Location, namespace?: string, name?: string): string {
  const root = of.group ? ["apis", of.group] : ["api"];
  const segments = [
    ...root,
    of.version,
    ...(namespace ? ["namespaces", namespace] : []),
    of.plural,
    ...(name ? [name] : []),
  ];
  // A browser would resolve these, and the request would reach another object.
  return segments.map((it) => `/${encodeURIComponent(/^\.\.?$/.test(it) ? `${it}/` : it)}`).join("");
}

export const pathTo = (of: Location, { metadata }: KubeObject): string =>
  pathOf(of, metadata?.namespace, metadata?.name);

/** `NetworkPolicy` gives `NetworkPolicies`. */
export function titleOf({ kind, plural }: Resource): string {
  let same = 0;
  while (same < kind.length && kind[same]?.toLowerCase() === plural[same]) same++;
  return same < kind.length - 1 ? kind : kind.slice(0, same) + plural.slice(same);
}
