// How kinds relate: which pods belong to an object, and which revisions it has. Pure.

import type { LabelSelector } from "kubernetes-types/meta/v1";
import type { Source } from "../api/live";
import { type KubeObject, pathOf, PODS, type Resource } from "../api/resources";

export const ROLLS_OUT = new Set(["deployments.apps", "statefulsets.apps", "daemonsets.apps"]);
const SELECTS = new Set([...ROLLS_OUT, "replicasets.apps", "jobs.batch", "poddisruptionbudgets.policy"]);
const SELECTS_BY_MAP = new Set(["services", "replicationcontrollers"]);

export function selectorText({ matchLabels = {}, matchExpressions = [] }: LabelSelector): string {
  const expressions = matchExpressions.map(({ key, operator, values = [] }) => {
    if (operator === "Exists") return key;
    return operator === "DoesNotExist" ? `!${key}` : `${key} ${operator.toLowerCase()} (${values.join(",")})`;
  });
  return [...Object.entries(matchLabels).map((it) => it.join("=")), ...expressions].join(",");
}

/** Undefined if the kind has no pods, or the object selects none. */
export function podsOf({ id }: Pick<Resource, "id">, object: KubeObject): Source | undefined {
  if (id === "nodes") return { path: pathOf(PODS), fieldSelector: `spec.nodeName=${object.metadata?.name}` };
  const selector = (object.spec as { selector?: Record<string, string> } | undefined)?.selector;
  if (!selector || !(SELECTS.has(id) || SELECTS_BY_MAP.has(id))) return undefined;
  const labelSelector = selectorText(SELECTS.has(id) ? selector : { matchLabels: selector });
  return labelSelector ? { path: pathOf(PODS, object.metadata?.namespace), labelSelector } : undefined;
}

/** A workload's ReplicaSets or ControllerRevisions, or a CronJob's Jobs, among others: filter them by `isOwnedBy`. */
export function childrenOf({ id }: Pick<Resource, "id">, object: KubeObject): Source | undefined {
  const namespace = object.metadata?.namespace;
  if (id === "cronjobs.batch")
    return { path: pathOf({ group: "batch", version: "v1", plural: "jobs" }, namespace), table: "metadata" };
  if (!ROLLS_OUT.has(id)) return undefined;
  const plural = id === "deployments.apps" ? "replicasets" : "controllerrevisions";
  return {
    path: pathOf({ group: "apps", version: "v1", plural }, namespace),
    labelSelector: podsOf({ id }, object)?.labelSelector,
  };
}

export const isOwnedBy = (child: KubeObject, owner: KubeObject): boolean =>
  !!child.metadata?.ownerReferences?.some((it) => it.uid === owner.metadata?.uid);
