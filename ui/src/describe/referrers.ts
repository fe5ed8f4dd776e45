// Which objects refer to an object: those whose own description links to it. Pure.

import type { KubeObject, Resource } from "../api/resources";
import { describe, ROUTES } from "./kinds";
import { type Reference, referencesOf } from "./model";

const BINDINGS = ["rolebindings.rbac.authorization.k8s.io", "clusterrolebindings.rbac.authorization.k8s.io"];
const [INGRESSES, GATEWAYS] = ["ingresses.networking.k8s.io", "gateways.gateway.networking.k8s.io"];

/** The kinds that are searched for references to a kind. */
export const REFERRERS: Record<string, string[]> = {
  configmaps: ["pods"],
  secrets: ["pods", INGRESSES, GATEWAYS],
  persistentvolumeclaims: ["pods"],
  serviceaccounts: ["pods", ...BINDINGS],
  services: [INGRESSES, ...ROUTES],
  [GATEWAYS]: ROUTES,
  "gatewayclasses.gateway.networking.k8s.io": [GATEWAYS],
  "ingressclasses.networking.k8s.io": [INGRESSES],
  "storageclasses.storage.k8s.io": ["persistentvolumeclaims"],
  "roles.rbac.authorization.k8s.io": BINDINGS.slice(0, 1),
  "clusterroles.rbac.authorization.k8s.io": BINDINGS,
};

/** A live list keeps its unchanged objects, so each is described once. */
const known = new WeakMap<KubeObject, Reference[]>();

export function refersTo(id: string, from: KubeObject, resource: Resource, { metadata }: KubeObject): boolean {
  const references = known.get(from) ?? referencesOf(describe(id, from));
  known.set(from, references);
  return references.some(
    ({ group = "", kind, name, namespace }) =>
      name === metadata?.name &&
      kind === resource.kind &&
      group === resource.group &&
      (!resource.namespaced || (namespace || from.metadata?.namespace) === metadata.namespace),
  );
}
