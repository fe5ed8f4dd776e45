// Which pods are in trouble, from their table rows alone, grouped by workload. Pure.

import type { Row } from "../api/live";
import type { KubeObject } from "../api/resources";
import { count } from "../format";
import { type Finding, GRACE_MS, keyOf, type Reference, referenceTo, since } from "./finding";

const UNSCHEDULED_MS = 10_000;
/** Pulling an image, or a startup probe, can take this long. */
const STARTING_MS = 2 * GRACE_MS;
const TERMINATING_MS = 5 * GRACE_MS;
/** The longest back-off is five minutes, so a crash loop is never quiet for longer. */
const RESTARTED_MS = 10 * GRACE_MS;
const RESTARTS = 3;
const UNITS: Record<string, number> = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000, y: 31_536_000_000 };

const OWNERS: Record<string, string> = {
  "apps/v1 Deployment": "deployments.apps",
  "apps/v1 ReplicaSet": "replicasets.apps",
  "apps/v1 StatefulSet": "statefulsets.apps",
  "apps/v1 DaemonSet": "daemonsets.apps",
  "batch/v1 Job": "jobs.batch",
  "batch/v1 CronJob": "cronjobs.batch",
  "v1 ReplicationController": "replicationcontrollers",
};

export interface PodRow extends Row {
  phase: "Pending" | "Running" | "Failed";
  /** The cells' ages count from here. */
  received: number;
  /** When it was seen to enter its phase or node, or to change its readiness. A table row has no conditions to tell. */
  changed?: number;
}

function stageOf({ cells: [, ready, status, , , , node] }: Row): string {
  const [up, wanted] = String(ready).split("/");
  return [up === wanted, status === "SchedulingGated", node].join();
}

/** Adds the times to the successive states of a live list of the pods in one phase. */
export class PodClock {
  private known = new Map<string | undefined, PodRow>();
  private wasComplete = false;

  constructor(private readonly phase: PodRow["phase"]) {}

  stamp({ rows, isComplete }: { rows: Row[]; isComplete: boolean }, now = Date.now()): PodRow[] {
    const stamped = rows.map((row): PodRow => {
      const before = this.known.get(row.object.metadata?.uid);
      if (before?.cells === row.cells) return before;
      const hasChanged = before ? stageOf(before) !== stageOf(row) : this.wasComplete;
      return { ...row, phase: this.phase, received: now, changed: hasChanged ? now : before?.changed };
    });
    this.known = new Map(stamped.map((it) => [it.object.metadata?.uid, it]));
    this.wasComplete = isComplete;
    return stamped;
  }
}

/** The built-in controller of an object. For a Deployment's pod, that Deployment. */
export function ownerOf({ metadata }: KubeObject): Reference | undefined {
  const owner = metadata?.ownerReferences?.find((it) => it.controller);
  const resource = OWNERS[`${owner?.apiVersion} ${owner?.kind}`];
  if (!owner || !resource) return undefined;
  const [namespace, suffix] = [metadata?.namespace, `-${metadata?.labels?.["pod-template-hash"]}`];
  if (owner.kind === "ReplicaSet" && owner.name.endsWith(suffix))
    return { resource: "deployments.apps", kind: "Deployment", namespace, name: owner.name.slice(0, -suffix.length) };
  return { resource, kind: owner.kind, namespace, name: owner.name };
}

type Trouble = Pick<Finding, "tone" | "reason">;

/** `starting`: not ready, and too young to tell. */
export function troubleOf(
  { object: { metadata }, cells, phase, received, changed }: PodRow,
  now: number,
): Trouble | "starting" | undefined {
  const [, ready = "", status = "", restarts = "", , , node] = cells.map(String);
  if (metadata?.deletionTimestamp)
    return since(metadata.deletionTimestamp, now) > TERMINATING_MS
      ? { tone: "warn", reason: "Terminating" }
      : undefined;
  if (phase === "Failed" || /Err|BackOff|OOM|Invalid|Cannot|ExitCode|Signal|Unknown/.test(status))
    return { tone: "bad", reason: status };
  // Whoever set the gate holds it back on purpose.
  if (status === "SchedulingGated") return "starting";
  const age = changed === undefined ? since(metadata?.creationTimestamp, now) : now - changed;
  if (node === "<none>") return age > UNSCHEDULED_MS ? { tone: "bad", reason: "Pending" } : "starting";
  const ago = [...restarts.matchAll(/(\d+)([smhdy])/g)].reduce(
    (sum, [, number, unit = ""]) => sum + Number(number) * (UNITS[unit] ?? 0),
    0,
  );
  if (parseInt(restarts) >= RESTARTS && restarts.includes("ago") && now - received + ago < RESTARTED_MS)
    return { tone: "bad", reason: "Restarting" };
  const [up, wanted] = ready.split("/");
  if (up === wanted) return undefined;
  return age > STARTING_MS ? { tone: "warn", reason: status === "Running" ? "NotReady" : status } : "starting";
}

export interface PodFindings {
  /** By the key of the workload, or of the pod if it has none. */
  findings: Map<string, Finding>;
  /** The workloads that have a pod which is still starting, or is stopping before it is replaced. */
  starting: Set<string>;
  /** For each Job, its newest failed pod. */
  failed: Map<string, Finding["pod"]>;
}

export function podFindings(rows: PodRow[], now: number): PodFindings {
  const result: PodFindings = { findings: new Map(), starting: new Set(), failed: new Map() };
  const groups = new Map<string, { about: Reference; pods: (Trouble & { row: PodRow })[] }>();
  const created = (row: Row) => row.object.metadata?.creationTimestamp ?? "";
  const sample = ({ object, cells }: Row) => ({
    name: object.metadata?.name ?? "",
    status: `${String(cells[2])} ${parseInt(String(cells[3]))}`,
  });
  const failures: PodRow[] = [];
  for (const row of rows) {
    const trouble = troubleOf(row, now) ?? (row.object.metadata?.deletionTimestamp ? "starting" : undefined);
    if (!trouble) continue;
    const about = ownerOf(row.object) ?? referenceTo("pods", "Pod", row.object);
    const key = keyOf(about);
    if (trouble === "starting") result.starting.add(key);
    // Its controller replaces it, or reports the failure.
    else if (row.phase === "Failed" && row.object.metadata?.ownerReferences?.some((it) => it.controller))
      failures.push(row);
    else if (groups.has(key)) groups.get(key)?.pods.push({ ...trouble, row });
    else groups.set(key, { about, pods: [{ ...trouble, row }] });
  }
  for (const row of failures.sort((a, b) => created(a).localeCompare(created(b)))) {
    const owner = ownerOf(row.object);
    if (owner?.kind === "Job") result.failed.set(keyOf(owner), sample(row));
  }
  for (const [key, { about, pods }] of groups) {
    const worst = pods.reduce((chosen, it) => (it.tone === "bad" && chosen.tone !== "bad" ? it : chosen));
    const extent = about.kind === "Pod" ? undefined : `${count(pods.length, "pod")} affected`;
    result.findings.set(key, {
      tone: worst.tone,
      about,
      reason: worst.reason,
      extent,
      cause: "",
      pod: sample(worst.row),
    });
  }
  return result;
}
