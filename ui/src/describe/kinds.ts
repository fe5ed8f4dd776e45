// Which description a kind gets, after `kubectl describe`. Pure.

import type { KubeObject } from "../api/resources";
import * as cluster from "./cluster";
import { gateway, route } from "./gateway";
import { type Block, isEmpty, others, without } from "./model";
import * as network from "./network";
import { pod } from "./pod";
import * as rbac from "./rbac";
import * as storage from "./storage";
import * as workloads from "./workloads";

export const ROUTES = ["http", "grpc", "tls", "tcp", "udp"].map((it) => `${it}routes.gateway.networking.k8s.io`);

const DESCRIPTIONS: Record<string, (object: never) => Block[]> = {
  pods: pod,
  "deployments.apps": workloads.workload,
  "replicasets.apps": workloads.workload,
  "daemonsets.apps": workloads.workload,
  "statefulsets.apps": workloads.statefulSet,
  replicationcontrollers: workloads.replicationController,
  "jobs.batch": workloads.workload,
  "cronjobs.batch": workloads.cronJob,
  "horizontalpodautoscalers.autoscaling": workloads.autoscaler,
  "poddisruptionbudgets.policy": workloads.disruptionBudget,
  services: network.service,
  endpoints: network.endpoints,
  "endpointslices.discovery.k8s.io": network.endpointSlice,
  "ingresses.networking.k8s.io": network.ingress,
  "networkpolicies.networking.k8s.io": network.networkPolicy,
  "gateways.gateway.networking.k8s.io": gateway,
  ...Object.fromEntries(ROUTES.map((id) => [id, route])),
  persistentvolumeclaims: storage.claim,
  persistentvolumes: storage.volume,
  "roles.rbac.authorization.k8s.io": rbac.role,
  "clusterroles.rbac.authorization.k8s.io": rbac.role,
  "rolebindings.rbac.authorization.k8s.io": rbac.binding,
  "clusterrolebindings.rbac.authorization.k8s.io": rbac.binding,
  serviceaccounts: rbac.serviceAccount,
  nodes: cluster.node,
  namespaces: () => [],
  resourcequotas: cluster.quota,
  limitranges: cluster.limitRange,
  "customresourcedefinitions.apiextensions.k8s.io": cluster.crd,
  events: cluster.event,
  "events.events.k8s.io": cluster.event,
  // Their values are hidden until asked for, in a panel of their own.
  secrets: () => [],
  configmaps: () => [],
};

function generic(object: KubeObject): Block[] {
  const isMap = (value: unknown): value is object => typeof value === "object" && !!value && !Array.isArray(value);
  const { spec, status } = object;
  return [
    { title: "Fields", facts: others(without(object, "apiVersion", "kind", "metadata", "spec", "status")) },
    { title: "Spec", facts: others(isMap(spec) ? spec : { spec }) },
    { title: "Status", facts: isMap(status) ? workloads.statusOf(status) : others({ status }) },
  ];
}

function blocksOf(id: string, object: KubeObject): Block[] {
  try {
    return (DESCRIPTIONS[id] ?? generic)(object as never);
  } catch {
    // A CRD of a known name may have another schema.
    return generic(object);
  }
}

/** Without empty facts and blocks. */
export function describe(id: string, object: KubeObject): Block[] {
  return blocksOf(id, object)
    .map((block) => ({ ...block, facts: block.facts?.filter(([, value]) => !isEmpty(value)) }))
    .filter((block) => block.facts?.length || block.rows?.length || block.empty);
}
