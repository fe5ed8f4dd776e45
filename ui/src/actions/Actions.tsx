// What can be done to an object. The server decides whether this user may.

import { useState } from "preact/hooks";
import { MERGE_PATCH, request } from "../api/client";
import { useRequest } from "../api/poll";
import { type KubeObject, pathTo, type Resource } from "../api/resources";
import { printable } from "../format";
import { listLink } from "../route";
import { Problem } from "../widgets/Problem";
import { ROLLS_OUT } from "../workload";
import { Confirm } from "./Confirm";
import { drain } from "./drain";

const LOSSES: Record<string, string> = {
  namespaces: "Everything in it is deleted too.",
  nodes: "Its pods are deleted too.",
  persistentvolumeclaims: "Its data is deleted too, unless its volume's reclaim policy is Retain.",
  persistentvolumes: "Its data may be deleted too, unless its reclaim policy is Retain.",
  "customresourcedefinitions.apiextensions.k8s.io": "Every object of this kind is deleted too, in all namespaces.",
};

export function Actions({ resource, object }: { resource: Resource; object: KubeObject }) {
  const [path, name] = [pathTo(resource, object), printable(object.metadata?.name ?? "")];
  const { paused, unschedulable } = (object.spec ?? {}) as { paused?: boolean; unschedulable?: boolean };
  const patch = (spec: unknown, subresource = "") =>
    request(path + subresource, { method: "PATCH", contentType: MERGE_PATCH, body: { spec } });
  const restart = () =>
    patch({
      template: { metadata: { annotations: { "kubectl.kubernetes.io/restartedAt": new Date().toISOString() } } },
    });
  const remove = async () => {
    await request(path, {
      method: "DELETE",
      body: { propagationPolicy: "Background", preconditions: { uid: object.metadata?.uid } },
    });
    location.hash = listLink(resource.id, object.metadata?.namespace);
  };
  const cordon = unschedulable ? "Uncordon" : "Cordon";
  return (
    <div class="actions">
      {resource.subresources.includes("scale") && (
        <Confirm
          verb="Scale"
          title={`Scale ${name}`}
          action={(form) => patch({ replicas: Number(form.get("replicas")) }, "/scale")}
        >
          <Replicas path={`${path}/scale`} />
        </Confirm>
      )}
      {ROLLS_OUT.has(resource.id) && !paused && (
        <Confirm verb="Restart" title={`Restart ${name}`} action={restart}>
          <p>Its pods are replaced, following its update strategy.</p>
        </Confirm>
      )}
      {resource.id === "nodes" && (
        <>
          <Confirm verb={cordon} title={`${cordon} ${name}`} action={() => patch({ unschedulable: !unschedulable })}>
            <p>
              {unschedulable
                ? "New pods can be scheduled on it again."
                : "No new pods are scheduled on it. Those on it stay."}
            </p>
          </Confirm>
          <Drain node={object.metadata?.name ?? ""} />
        </>
      )}
      {resource.verbs.includes("delete") && (
        <Confirm danger verb="Delete" title={`Delete ${resource.kind} ${name}`} action={remove}>
          <p>{LOSSES[resource.id] ?? "Objects that it owns are deleted too."} This cannot be undone.</p>
        </Confirm>
      )}
    </div>
  );
}

/** The scale subresource knows the number also for a custom resource. */
function Replicas({ path }: { path: string }) {
  const { data, error } = useRequest<{ spec?: { replicas?: number } }>(path, 3600);
  return (
    <>
      <Problem error={error} />
      <label>
        Replicas
        <input name="replicas" type="number" min={0} required defaultValue={data && String(data.spec?.replicas ?? 0)} />
      </label>
    </>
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
