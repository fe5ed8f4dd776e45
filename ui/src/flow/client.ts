// The pod whose requests the picture follows, if the user names one.

import type { Namespace, Pod } from "kubernetes-types/core/v1";
import type { NetworkPolicy } from "kubernetes-types/networking/v1";
import { review, useReviews } from "../api/access";
import { useReadable, useRequestIf } from "../api/readable";
import { type Catalog, pathOf, PODS } from "../api/resources";
import type { Peer } from "./policy";

export const POLICIES = "networkpolicies.networking.k8s.io";

export interface Client {
  peer?: Peer;
  /** Of its namespace. Undefined if they are not known. */
  policies?: NetworkPolicy[];
  error?: Error;
}

/** Undefined if the user may not read them. */
export function useNamespaceLabels(name: string): Record<string, string> | undefined {
  useReviews(name);
  const may = !!name && review(name, { verb: "get", group: "", resource: "namespaces", name });
  return useRequestIf<Namespace>(may, pathOf({ ...PODS, plural: "namespaces" }, undefined, name), 30).data?.metadata
    ?.labels;
}

/** `text` is `NAME` in the namespace `home`, `NAMESPACE/NAME`, or empty. */
export function useClient(catalog: Catalog, text: string, home: string): Client {
  const [name = "", namespace = home || "default"] = text.split("/").reverse();
  const { data: pod, error } = useRequestIf<Pod>(!!name, pathOf(PODS, namespace, name), 10);
  const policies = useReadable<NetworkPolicy>(pod && catalog.get(POLICIES), namespace);
  const namespaceLabels = useNamespaceLabels(pod ? namespace : "");
  if (!pod) return { error };
  const { metadata, spec, status } = pod;
  return {
    peer: {
      namespace,
      name,
      namespaceLabels,
      labels: metadata?.labels ?? {},
      address: status?.podIP,
      node: spec?.nodeName,
      isHostNetwork: spec?.hostNetwork,
    },
    policies: policies.isComplete ? policies.objects : undefined,
  };
}
