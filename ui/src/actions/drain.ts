// Drains a node as `kubectl drain --ignore-daemonsets` does.

import type { Pod } from "kubernetes-types/core/v1";
import { ApiError, asApiError, MERGE_PATCH, request, sleep } from "../api/client";
import { keyOf } from "../api/live";
import { NODES, pathOf, pathTo, PODS } from "../api/resources";

const RETRY_MS = 2000;

interface Consent {
  unmanaged: boolean;
  emptyDir: boolean;
}

const controllerOf = (pod: Pod) => pod.metadata?.ownerReferences?.find((it) => it.controller);
const hasFinished = (pod: Pod) => pod.status?.phase === "Succeeded" || pod.status?.phase === "Failed";

function stays(pod: Pod): boolean {
  return (
    !!pod.metadata?.annotations?.["kubernetes.io/config.mirror"] ||
    (controllerOf(pod)?.kind === "DaemonSet" && !hasFinished(pod))
  );
}

function checkConsent(pods: Pod[], consent: Consent): void {
  const refuse = (problem: string, has: (pod: Pod) => unknown) => {
    const names = pods.filter((it) => !hasFinished(it) && has(it)).map(keyOf);
    if (names.length > 0) throw new Error(`${problem}: ${names.join(", ")}`);
  };
  if (!consent.unmanaged) refuse("No controller will replace", (pod) => !controllerOf(pod));
  if (!consent.emptyDir)
    refuse("These would lose emptyDir data", (pod) => pod.spec?.volumes?.some((it) => it.emptyDir));
}

/** What the pod waits for. */
async function evict(pod: Pod, signal: AbortSignal): Promise<string> {
  const { name, namespace, uid, deletionTimestamp } = pod.metadata ?? {};
  const body = {
    apiVersion: "policy/v1",
    kind: "Eviction",
    metadata: { name, namespace },
    deleteOptions: { preconditions: { uid } },
  };
  try {
    if (!deletionTimestamp) await request(`${pathTo(PODS, pod)}/eviction`, { method: "POST", body, signal });
  } catch (thrown) {
    const error = asApiError(thrown);
    if (error.isTemporary || error.message.includes("because it is being terminated")) return error.message;
    if (error.status !== 404 && error.status !== 409) throw error;
  }
  return "terminating";
}

export async function drain(
  node: string,
  consent: Consent,
  onWaiting: (lines: string[]) => void,
  signal: AbortSignal,
): Promise<void> {
  const list = async () => {
    const { items } = await request<{ items: Pod[] }>(pathOf(PODS), {
      query: { fieldSelector: `spec.nodeName=${node}` },
      signal,
    });
    const pods = items.filter((it) => !stays(it));
    checkConsent(pods, consent);
    return pods;
  };
  // A drain that is refused leaves the node as it was.
  await list();
  await request(pathOf(NODES, "", node), {
    method: "PATCH",
    contentType: MERGE_PATCH,
    body: { spec: { unschedulable: true } },
    signal,
  });
  let pods = await list();
  // A pod that tolerates the cordon may come back; only those of now are waited for.
  const uids = new Set(pods.map((it) => it.metadata?.uid));
  while (pods.length > 0) {
    const lines: string[] = [];
    for (const pod of pods) lines.push(`${keyOf(pod)}: ${await evict(pod, signal)}`);
    onWaiting(lines);
    await sleep(RETRY_MS, signal);
    try {
      pods = (await list()).filter((it) => uids.has(it.metadata?.uid));
    } catch (error) {
      if (signal.aborted || !(error instanceof ApiError && error.isTemporary)) throw error;
    }
  }
}
