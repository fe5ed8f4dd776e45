// A workload's revisions, the progress of its rollout, and the patch that rolls it back. Pure. Upstream: kubectl's polymorphichelpers.

import type { DaemonSet, Deployment, ReplicaSet, StatefulSet } from "kubernetes-types/apps/v1";
import type { PodTemplateSpec } from "kubernetes-types/core/v1";
import type { KubeObject } from "../api/resources";
import type { Tone } from "../format";

export interface Revision {
  number: number;
  created?: string;
  cause: string;
  images: string;
  template?: PodTemplateSpec;
  replicas?: number;
  rollback: { contentType: string; body: unknown };
}

const CAUSE = "kubernetes.io/change-cause";

const imagesOf = (template?: PodTemplateSpec) => template?.spec?.containers.map((it) => it.image).join(", ") ?? "";

/** Of a ReplicaSet or a ControllerRevision. */
export function revisionOf(owner: KubeObject, child: KubeObject): Revision {
  const { creationTimestamp: created, annotations = {} } = child.metadata ?? {};
  const cause = annotations[CAUSE] ?? "";
  if (owner.kind !== "Deployment") {
    const { revision, data } = child as { revision: number; data?: StatefulSet };
    const template = { metadata: data?.spec?.template.metadata, spec: data?.spec?.template.spec };
    const images = imagesOf(template);
    return {
      number: revision,
      created,
      cause,
      images,
      template,
      rollback: { contentType: "application/strategic-merge-patch+json", body: data },
    };
  }
  const { spec, status } = child as ReplicaSet;
  const template = structuredClone(spec?.template);
  delete template?.metadata?.labels?.["pod-template-hash"];
  const body: unknown[] = [{ op: "replace", path: "/spec/template", value: template }];
  // Otherwise the restored revision would be labelled with the cause of the one that it undoes.
  const path = `/metadata/annotations/${CAUSE.replace("/", "~1")}`;
  if (cause) body.push({ op: "add", path, value: cause });
  else if (owner.metadata?.annotations?.[CAUSE] !== undefined) body.push({ op: "remove", path });
  const number = Number(annotations["deployment.kubernetes.io/revision"] ?? 0);
  return {
    number,
    created,
    cause,
    images: imagesOf(template),
    template,
    replicas: status?.replicas ?? 0,
    rollback: { contentType: "application/json-patch+json", body },
  };
}

export function progressOf(object: KubeObject): { tone: Tone; text: string } {
  const { spec, status, metadata } = object as Deployment;
  const daemons = object.kind === "DaemonSet" ? (object as DaemonSet).status : undefined;
  const wanted = daemons?.desiredNumberScheduled ?? spec?.replicas ?? 0;
  const updated = daemons?.updatedNumberScheduled ?? status?.updatedReplicas ?? 0;
  const available = daemons?.numberAvailable ?? status?.availableReplicas ?? 0;
  const partition = (object as StatefulSet).spec?.updateStrategy?.rollingUpdate?.partition ?? 0;
  const counts = `${updated} of ${wanted} updated, ${available} available`;
  if (spec?.paused) return { tone: "warn", text: `Paused: ${counts}` };
  const isObserved = (status?.observedGeneration ?? 0) >= (metadata?.generation ?? 0);
  if (isObserved && status?.conditions?.some((it) => it.reason === "ProgressDeadlineExceeded"))
    return { tone: "bad", text: `Stalled: ${counts}` };
  if ((object as StatefulSet).spec?.updateStrategy?.type === "OnDelete" && updated < wanted)
    return { tone: "warn", text: `Waiting for pods to be deleted (OnDelete): ${counts}` };
  const isDone =
    isObserved && updated >= wanted - partition && available >= wanted && (status?.replicas ?? 0) <= wanted;
  return isDone ? { tone: "good", text: `Complete: ${counts}` } : { tone: "warn", text: `In progress: ${counts}` };
}
