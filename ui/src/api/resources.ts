// Kinds and their paths. Pure.

import type { ObjectMeta } from "kubernetes-types/meta/v1";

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

export const groupOf = (apiVersion: string): string => apiVersion.slice(0, Math.max(apiVersion.indexOf("/"), 0));

/** The groups that list a group's objects. The kinds of `extensions` have moved. */
export const listedIn = (group: string): string[] => (group === "extensions" ? ["apps", "networking.k8s.io"] : [group]);

export function byKind(catalog: Catalog, apiVersion: string, kind: string): Resource | undefined {
  const groups = listedIn(groupOf(apiVersion));
  return [...catalog.values()].find((it) => groups.includes(it.group) && it.kind === kind);
}

export type Location = Pick<Resource, "group" | "version" | "plural">;

export const PODS: Location = { group: "", version: "v1", plural: "pods" };
export const NODES: Location = { ...PODS, plural: "nodes" };
export const EVENTS: Location = { ...PODS, plural: "events" };
export const AUTOSCALERS: Location = { group: "autoscaling", version: "v2", plural: "horizontalpodautoscalers" };
export const metricsOf = ({ plural }: Location): Location => ({ group: "metrics.k8s.io", version: "v1beta1", plural });

/** A browser would resolve `.` and `..`, and the request would reach another object. */
export const segment = (name: string): string => encodeURIComponent(/^\.\.?$/.test(name) ? `${name}/` : name);

export function pathOf(of: Location, namespace?: string, name?: string): string {
  const root = of.group ? ["apis", of.group] : ["api"];
  const segments = [
    ...root,
    of.version,
    ...(namespace ? ["namespaces", namespace] : []),
    of.plural,
    ...(name ? [name] : []),
  ];
  return `/${segments.map(segment).join("/")}`;
}

export const pathTo = (of: Location, { metadata }: KubeObject): string =>
  pathOf(of, metadata?.namespace, metadata?.name);

/** `NetworkPolicy` gives `NetworkPolicies`. */
export function titleOf({ kind, plural }: Resource): string {
  let same = 0;
  while (same < kind.length && kind[same]?.toLowerCase() === plural[same]) same++;
  return same < kind.length - 1 ? kind : kind.slice(0, same) + plural.slice(same);
}

/** Why an edit of `original` cannot be saved to the object that has its name now, if there is one. */
export function lossOf(original: KubeObject, current: KubeObject | undefined): Error | undefined {
  if (current && current.metadata?.uid === original.metadata?.uid) return undefined;
  const fate = current ? "deleted and created again" : "deleted";
  return new Error(
    `This ${original.kind} was ${fate} meanwhile, so your edit cannot be saved. Copy what you need, then cancel.`,
  );
}
