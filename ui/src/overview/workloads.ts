// Stuck rollouts, workloads without pods, and failed Jobs, each merged with the finding about its pods. Pure.

import type { DaemonSet, Deployment } from "kubernetes-types/apps/v1";
import type { CronJob, Job } from "kubernetes-types/batch/v1";
import type { KubeObject } from "../api/resources";
import { count } from "../format";
import { type Finding, GRACE_MS, keyOf, type Reference, referenceTo, since } from "./finding";
import { ownerOf, type PodFindings } from "./pods";

export interface Workloads {
  Deployment: KubeObject[];
  StatefulSet: KubeObject[];
  DaemonSet: KubeObject[];
  Job: Job[];
  CronJob: CronJob[];
}

function ofRollout(about: Reference, object: KubeObject, pods: PodFindings, now: number): Finding | undefined {
  const { metadata, spec, status } = object as Deployment;
  const daemons = about.kind === "DaemonSet" ? (object as DaemonSet).status : undefined;
  const wanted = daemons?.desiredNumberScheduled ?? spec?.replicas ?? 0;
  const ready = daemons?.numberReady ?? status?.readyReplicas ?? 0;
  const ofPods = pods.findings.get(keyOf(about));
  const extent = [`${ready} of ${wanted} ready`, ofPods?.extent].filter(Boolean).join(", ");
  const refused = status?.conditions?.find((it) => it.type === "ReplicaFailure" && it.status === "True");
  const isObserved = (status?.observedGeneration ?? 0) >= (metadata?.generation ?? 0);
  const stalled = status?.conditions?.find((it) => it.reason === "ProgressDeadlineExceeded" && isObserved);
  const isDown = wanted > 0 && ready === 0;
  if (ofPods)
    return {
      ...ofPods,
      tone: isDown || stalled ? "bad" : ofPods.tone,
      extent: stalled ? `rollout stuck, ${extent}` : extent,
    };
  if (metadata?.deletionTimestamp) return undefined;
  const base = { tone: "bad", about, extent } as const;
  if (refused)
    return {
      ...base,
      reason: refused.reason ?? "FailedCreate",
      cause: refused.message ?? "",
      fix: { label: "Edit the YAML", to: about, tab: "yaml" },
    };
  if (stalled)
    return {
      ...base,
      reason: "RolloutStuck",
      cause: stalled.message ?? "",
      fix: { label: "See the revisions", to: about },
    };
  const unavailable = status?.conditions?.find((it) => it.type === "Available" && it.status === "False");
  const downFor = since(unavailable?.lastTransitionTime ?? metadata?.creationTimestamp, now);
  if (!isDown || pods.starting.has(keyOf(about)) || !isObserved || downFor < GRACE_MS) return undefined;
  const cause = spec?.paused ? "It is paused, and has no ready pod." : "It has no ready pod.";
  return { ...base, reason: "Unavailable", cause, fix: { label: "See the events", to: about } };
}

const ending = (job: Job, type: string) =>
  job.status?.conditions?.find((it) => it.type === type && it.status === "True");

/** A CronJob is broken only if no later Job has succeeded. */
function ofJobs({ Job: jobs, CronJob: cronJobs }: Workloads, pods: PodFindings): Finding[] {
  // Its history limit may have removed the Job that succeeded.
  const succeeded = new Map(
    cronJobs.map((it) => [keyOf(referenceTo("cronjobs.batch", "CronJob", it)), it.status?.lastSuccessfulTime]),
  );
  const runs = new Map<string, { about: Reference; job: Job; failures: number }>();
  const created = (job: Job) => job.metadata?.creationTimestamp ?? "";
  for (const job of jobs.toSorted((a, b) => created(a).localeCompare(created(b)))) {
    const about = ownerOf(job) ?? referenceTo("jobs.batch", "Job", job);
    const failed = ending(job, "Failed");
    const hasRecovered = (succeeded.get(keyOf(about)) ?? "") > (failed?.lastTransitionTime ?? created(job));
    if (ending(job, "Complete")) runs.delete(keyOf(about));
    else if (failed && !hasRecovered)
      runs.set(keyOf(about), { about, job, failures: (runs.get(keyOf(about))?.failures ?? 0) + 1 });
  }
  return [...runs.values()].map(({ about, job, failures }) => {
    const [to, failed] = [referenceTo("jobs.batch", "Job", job), ending(job, "Failed")];
    return {
      tone: "bad",
      about,
      reason: failed?.reason ?? "Failed",
      extent: about.kind === "Job" ? undefined : `${count(failures, "failed Job")} in a row`,
      cause: `${failed?.message?.replace(/\.$/, "") ?? "The Job failed"}.`,
      fix: { label: "Open the Job", to },
      pod: pods.failed.get(keyOf(to)),
    };
  });
}

export function workloadFindings(workloads: Workloads, pods: PodFindings, now: number): Finding[] {
  const findings = new Map(pods.findings);
  for (const kind of ["Deployment", "StatefulSet", "DaemonSet"] as const) {
    for (const object of workloads[kind]) {
      const about = referenceTo(`${kind.toLowerCase()}s.apps`, kind, object);
      const finding = ofRollout(about, object, pods, now);
      if (finding) findings.set(keyOf(about), finding);
    }
  }
  for (const finding of ofJobs(workloads, pods)) findings.set(keyOf(finding.about), finding);
  return [...findings.values()];
}
