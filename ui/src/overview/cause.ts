// Why one pod is in trouble, and where to fix it. Pure.

import type { ContainerStateTerminated, Event, Pod } from "kubernetes-types/core/v1";
import { count } from "../format";
import { lastSeen } from "../widgets/fields";
import { type Fix, type Reference, referenceTo } from "./finding";

function exitText(name: string, { exitCode, reason, message }: ContainerStateTerminated, pod: Pod): string {
  if (reason !== "OOMKilled")
    return `Container ${name} exited with code ${exitCode}${message ? `: ${message.trim().replace(/\.$/, "")}` : ""}.`;
  const containers = [...(pod.spec?.initContainers ?? []), ...(pod.spec?.containers ?? [])];
  const limit = containers.find((it) => it.name === name)?.resources?.limits?.memory;
  return `Container ${name} ran out of memory${limit ? ` at its limit of ${limit}` : ""}.`;
}

/** `owner` is what a person edits: the workload, or the pod itself. `warnings` are the pod's events of that type. */
export function causeOf(pod: Pod, warnings: Event[], owner: Reference): { cause: string; fix: Fix } {
  const to = referenceTo("pods", "Pod", pod);
  const { conditions = [], initContainerStatuses = [], containerStatuses = [], message, phase } = pod.status ?? {};
  const open: Fix = { label: "Open the pod", to };
  if (pod.metadata?.deletionTimestamp) {
    const { finalizers = [] } = pod.metadata;
    const cause =
      finalizers.length > 0
        ? `It waits for the finalizers ${finalizers.join(", ")}.`
        : `Node ${pod.spec?.nodeName} has not stopped it.`;
    return { cause, fix: open };
  }
  if (phase === "Failed" && message) return { cause: message, fix: open };
  if (!pod.spec?.nodeName) {
    const said = conditions
      .find((it) => it.type === "PodScheduled")
      ?.message?.replace(/\s*(no new claims to deallocate, )?preemption: .*/s, "");
    return {
      cause: said ?? `It is waiting for the scheduler "${pod.spec?.schedulerName}".`,
      fix: { label: "See why", to },
    };
  }
  const newest = warnings.toSorted((a, b) => lastSeen(b).localeCompare(lastSeen(a)));
  const statuses = [...initContainerStatuses, ...containerStatuses].filter(
    (it) => it.state?.terminated?.exitCode !== 0 || it.restartCount > 0,
  );
  for (const { name, image, state, lastState, restartCount } of statuses.toSorted(
    (a, b) => Number(a.ready) - Number(b.ready),
  )) {
    const { reason = "", message = reason } = state?.waiting ?? {};
    if (/Image/.test(reason)) {
      // The back-off's own message does not say why.
      const why = newest.find((it) => it.message?.startsWith("Failed to pull"))?.message;
      return {
        cause: why ?? (message.includes(image) ? message : `Image ${image}: ${message}`),
        fix: { label: "Edit the image", to: owner, tab: "yaml" },
      };
    }
    if (/Error$/.test(reason))
      return {
        cause: `Container ${name} cannot start: ${message}`,
        fix: { label: "Edit the YAML", to: owner, tab: "yaml" },
      };
    const exit = state?.terminated ?? lastState?.terminated;
    if (!exit || (state?.running && restartCount < 3)) continue;
    const probe = newest.find((it) => /^(Liveness|Startup) probe/.test(it.message ?? ""))?.message;
    const cause = [exitText(name, exit, pod), restartCount > 0 && `${count(restartCount, "restart")}.`, probe]
      .filter(Boolean)
      .join(" ");
    return {
      cause,
      fix:
        exit.reason === "OOMKilled"
          ? { label: "Edit the limit", to: owner, tab: "yaml" }
          : { label: "Read the logs", to, tab: "logs" },
    };
  }
  const waiting = conditions.find((it) => it.status === "False" && it.message)?.message;
  return { cause: newest[0]?.message ?? waiting ?? "It is not ready.", fix: open };
}
