// The kinds that run pods from a template, and those that select or scale them. Pure.

import type { StatefulSet } from "kubernetes-types/apps/v1";
import type { HorizontalPodAutoscaler } from "kubernetes-types/autoscaling/v2";
import type { CronJob } from "kubernetes-types/batch/v1";
import type { PodTemplateSpec } from "kubernetes-types/core/v1";
import type { LabelSelector } from "kubernetes-types/meta/v1";
import type { PodDisruptionBudget } from "kubernetes-types/policy/v1";
import type { KubeObject } from "../api/resources";
import { type Block, code, type Fact, link, linkTo, others, pairs, selector, without } from "./model";
import { podSpec } from "./pod";
import { storageClass } from "./storage";

/** Conditions have a panel of their own. */
export const statusOf = (status: unknown): Fact[] =>
  others(without(status as Record<string, unknown> | undefined, "conditions", "observedGeneration"));

interface Templated {
  selector?: LabelSelector;
  template?: PodTemplateSpec;
}

function templated({ selector: labels, template, ...rest }: Templated, first: Fact[], status: Fact[]): Block[] {
  const facts: Fact[] = [
    ...first,
    ["Selector", selector(labels)],
    ...others(rest),
    ["Pod labels", pairs(template?.metadata?.labels).map(code)],
    ["Pod annotations", pairs(template?.metadata?.annotations).map(code)],
  ];
  return [{ title: "Spec", facts }, { title: "Status", facts: status }, ...podSpec(template?.spec)];
}

export const workload = ({ spec, status }: KubeObject): Block[] => templated(spec as Templated, [], statusOf(status));

export function replicationController({ spec, status }: KubeObject): Block[] {
  const own = spec as Templated & { selector?: Record<string, string> };
  return workload({ spec: { ...own, selector: { matchLabels: own.selector } }, status });
}

export function statefulSet({ spec, status }: StatefulSet): Block[] {
  const service: Fact = ["Service", link("Service", spec?.serviceName)];
  const rows = (spec?.volumeClaimTemplates ?? []).map((claim) => [
    claim.metadata?.name,
    storageClass(claim.spec?.storageClassName),
    claim.spec?.resources?.requests?.storage,
    claim.spec?.accessModes,
  ]);
  return [
    ...templated(without(spec, "serviceName", "volumeClaimTemplates"), [service], statusOf(status)),
    { title: "Volume claim templates", columns: ["Name", "Storage class", "Capacity", "Access modes"], rows },
  ];
}

export function cronJob({ spec, status }: CronJob): Block[] {
  return templated(spec?.jobTemplate.spec ?? {}, others(without(spec, "jobTemplate")), [
    ["Active jobs", status?.active?.map(linkTo)],
    ...statusOf(without(status, "active")),
  ]);
}

export const autoscaler = ({ spec, status }: HorizontalPodAutoscaler): Block[] => [
  { title: "Spec", facts: [["Target", linkTo(spec?.scaleTargetRef)], ...others(without(spec, "scaleTargetRef"))] },
  { title: "Status", facts: statusOf(status) },
];

export const disruptionBudget = ({ spec, status }: PodDisruptionBudget): Block[] => [
  {
    title: "Spec",
    facts: [["Selector", selector(spec?.selector, spec?.selector && "all pods")], ...others(without(spec, "selector"))],
  },
  { title: "Status", facts: statusOf(status) },
];
