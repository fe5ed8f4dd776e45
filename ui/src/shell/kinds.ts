// The kinds that the sidebar and the search offer.

import { useAccess } from "../api/access";
import type { Resource } from "../api/resources";

export const SECTIONS: Record<string, string[]> = {
  Cluster: ["nodes", "namespaces", "events"],
  Workloads: [
    "pods",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "jobs.batch",
    "cronjobs.batch",
    "horizontalpodautoscalers.autoscaling",
  ],
  Network: [
    "services",
    "ingresses.networking.k8s.io",
    "gateways.gateway.networking.k8s.io",
    "httproutes.gateway.networking.k8s.io",
    "networkpolicies.networking.k8s.io",
  ],
  "Config and storage": [
    "configmaps",
    "secrets",
    "persistentvolumeclaims",
    "persistentvolumes",
    "storageclasses.storage.k8s.io",
  ],
  Access: [
    "serviceaccounts",
    ...["roles", "rolebindings", "clusterroles", "clusterrolebindings"].map((it) => `${it}.rbac.authorization.k8s.io`),
  ],
};
export const COMMON = new Set(Object.values(SECTIONS).flat());
export const isBuiltIn = (group: string): boolean =>
  !group.includes(".") || /^(?!gateway|snapshot).*\.k8s\.io$/.test(group);

/** Where the user may list a kind: in all namespaces (""), only in `home`, or nowhere (undefined). */
export function useScope(home: string): (resource: Resource) => string | undefined {
  const [everywhere, atHome] = [useAccess(undefined), useAccess(home)];
  return ({ group, plural, namespaced }) => {
    if (everywhere("list", group, plural)) return "";
    return namespaced && atHome("list", group, plural) ? home : undefined;
  };
}
