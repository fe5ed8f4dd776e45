// What can be done to one object, or to the selected rows of a table. Only what the user may do is offered.

import type { CronJob } from "kubernetes-types/batch/v1";
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { useAccess } from "../api/access";
import { MERGE_PATCH, request } from "../api/client";
import { type KubeObject, pathOf, pathTo, type Resource, titleOf } from "../api/resources";
import { printable } from "../format";
import { objectLink } from "../state/route";
import { ROLLS_OUT } from "../workloads/workload";
import { Batch, labelOf, LISTED } from "./bulk";
import { Confirm } from "./Confirm";
import { drain } from "./drain";
import { Replicas } from "./Replicas";

const LOSSES: Record<string, string> = {
  namespaces: "Everything in it is deleted too.",
  nodes: "Its pods are deleted too.",
  persistentvolumeclaims: "Its data is deleted too, unless its volume's reclaim policy is Retain.",
  persistentvolumes: "Its data may be deleted too, unless its reclaim policy is Retain.",
  "customresourcedefinitions.apiextensions.k8s.io": "Every object of this kind is deleted too, in all namespaces.",
};

type Act = (object: KubeObject, form: FormData) => Promise<unknown>;

interface Props {
  resource: Resource;
  /** A table's rows have only their metadata. */
  objects: KubeObject[];
  /** The namespace of them all, if there is one. */
  namespace: string;
  onDone?: (verb: string) => void;
}

/** As `kubectl create job --from`. */
async function runNow({ metadata: { name = "", namespace, uid } = {}, spec }: CronJob): Promise<KubeObject> {
  const { metadata: { labels, annotations } = {}, spec: jobSpec } = spec?.jobTemplate ?? {};
  const metadata = {
    generateName: `${name.slice(0, 50).replace(/\.$/, "")}-manual-`,
    labels,
    annotations: { "cronjob.kubernetes.io/instantiate": "manual", ...annotations },
    ownerReferences: [{ apiVersion: "batch/v1", kind: "CronJob", name, uid, controller: true }],
  };
  const body = { apiVersion: "batch/v1", kind: "Job", metadata, spec: jobSpec };
  return request(pathOf({ group: "batch", version: "v1", plural: "jobs" }, namespace), { method: "POST", body });
}

export function Actions({ resource, objects, namespace, onDone }: Props) {
  const { id, group, plural } = resource;
  const only = objects.length === 1 ? objects[0] : undefined;
  const access = useAccess(namespace);
  const may = (verb: string, subresource = "") => access(verb, group, plural + subresource, only?.metadata?.name);
  // The selection follows the cluster, but a dialog keeps the objects that it opened with.
  const [batch, setBatch] = useState(new Batch([]));
  const targets = batch.objects;
  const target = targets.length === 1 ? targets[0] : undefined;
  const subject = target ? printable(target.metadata?.name ?? "") : `${targets.length} ${titleOf(resource)}`;
  const spec = only?.spec as { paused?: boolean; unschedulable?: boolean; suspend?: boolean } | undefined;
  const patch = (object: KubeObject, changes: unknown, subresource = "") =>
    request(pathTo(resource, object) + subresource, {
      method: "PATCH",
      contentType: MERGE_PATCH,
      body: { metadata: { uid: object.metadata?.uid }, spec: changes },
    });

  const action = (verb: string, act: Act, body: ComponentChildren, danger = false) => (
    <Confirm
      key={verb}
      danger={danger}
      verb={verb}
      title={
        verb === "Run now" ? `Run ${subject} now` : `${verb} ${danger && target ? `${resource.kind} ` : ""}${subject}`
      }
      onOpen={() => setBatch(new Batch(objects))}
      action={async (form, signal) => {
        await batch.run((object) => act(object, form), JSON.stringify([...form]), signal);
        if (!signal.aborted) onDone?.(verb);
      }}
    >
      {!target && (
        <ul class="progress" aria-label="Selected">
          {targets.slice(0, LISTED).map((it) => (
            <li key={labelOf(it)}>{printable(labelOf(it))}</li>
          ))}
          {targets.length > LISTED && <li>and {targets.length - LISTED} more</li>}
        </ul>
      )}
      {body}
    </Confirm>
  );
  /** The two actions that set and clear a flag; only the one that changes something, if the flag is known. */
  const toggle = (flag: "unschedulable" | "suspend", set: [string, string], clear: [string, string]) =>
    [set, clear].map(
      ([verb, text], index) =>
        (!spec || !!spec[flag] === !!index) && action(verb, (it) => patch(it, { [flag]: !index }), <p>{text}</p>),
    );
  const scale: Act = (it, form) => patch(it, { replicas: Number(form.get("replicas")) }, "/scale");
  const restart: Act = (it) =>
    patch(it, {
      template: { metadata: { annotations: { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() } } },
    });
  const run: Act = async (it) => {
    const current = await request<CronJob>(pathTo(resource, it));
    if (current.metadata?.uid !== it.metadata?.uid) throw new Error("It was deleted and created again meanwhile.");
    const job = await runNow(current);
    if (target) location.hash = objectLink("jobs.batch", job);
  };
  const remove: Act = (it) =>
    request(pathTo(resource, it), {
      method: "DELETE",
      body: { propagationPolicy: "Background", preconditions: { uid: it.metadata?.uid } },
    });

  return (
    <div class="actions">
      {resource.subresources.includes("scale") &&
        may("patch", "/scale") &&
        action("Scale", scale, <Replicas resource={resource} objects={targets} namespace={namespace} />)}
      {ROLLS_OUT.has(id) &&
        !spec?.paused &&
        may("patch") &&
        action("Restart", restart, <p>The pods are replaced, following the update strategy.</p>)}
      {id === "cronjobs.batch" &&
        access("create", "batch", "jobs") &&
        action(
          "Run now",
          run,
          <p>A Job starts from the template, whatever the schedule and the concurrency policy.</p>,
        )}
      {id === "cronjobs.batch" &&
        may("patch") &&
        toggle(
          "suspend",
          ["Suspend", "No more Jobs are started. Running ones continue."],
          ["Resume", "Jobs start on schedule again. A missed one may start at once."],
        )}
      {id === "nodes" &&
        may("patch") &&
        toggle(
          "unschedulable",
          ["Cordon", "No new pods are scheduled there. Running ones stay."],
          ["Uncordon", "New pods can be scheduled there again."],
        )}
      {id === "nodes" && only && may("patch") && access("create", "", "pods/eviction") && (
        <Drain key={only.metadata?.uid} node={only.metadata?.name ?? ""} />
      )}
      {resource.verbs.includes("delete") &&
        may("delete") &&
        action("Delete", remove, <p>{LOSSES[id] ?? "Owned objects are deleted too."} This cannot be undone.</p>, true)}
    </div>
  );
}

function Drain({ node }: { node: string }) {
  const [waiting, setWaiting] = useState<string[]>([]);
  const action = (form: FormData, signal: AbortSignal) =>
    drain(node, { unmanaged: form.has("unmanaged"), emptyDir: form.has("emptyDir") }, setWaiting, signal).finally(() =>
      setWaiting([]),
    );
  return (
    <Confirm danger verb="Drain" title={`Drain ${node}`} action={action}>
      <p>
        The node is cordoned and its pods are evicted, within their disruption budgets. Pods of DaemonSets and static
        pods stay. Keep this dialog open until it closes.
      </p>
      <label class="check">
        <input type="checkbox" name="unmanaged" /> Also delete pods that no controller will replace
      </label>
      <label class="check">
        <input type="checkbox" name="emptyDir" /> Also delete pods with emptyDir data
      </label>
      <ul class="progress" aria-live="polite">
        {waiting.map((it) => (
          <li key={it}>{printable(it)}</li>
        ))}
      </ul>
    </Confirm>
  );
}
