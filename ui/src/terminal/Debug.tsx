// Adds an ephemeral container to a pod, as `kubectl debug` does, for images without a shell.

import type { Pod } from "kubernetes-types/core/v1";
import { Confirm } from "../actions/Confirm";
import { useAccess } from "../api/access";
import { request } from "../api/client";
import { pathTo, PODS } from "../api/resources";

export function Debug({ pod, target, onAdded }: { pod: Pod; target: string; onAdded: (name: string) => void }) {
  const may = useAccess(pod.metadata?.namespace);
  if (!may("patch", "", "pods/ephemeralcontainers", pod.metadata?.name)) return null;
  const add = async (form: FormData, signal: AbortSignal) => {
    const name = `debugger-${Math.random().toString(36).slice(2, 7)}`;
    const container = { name, image: form.get("image"), command: ["sleep", "3600"], targetContainerName: target };
    await request(`${pathTo(PODS, pod)}/ephemeralcontainers`, {
      method: "PATCH",
      contentType: "application/strategic-merge-patch+json",
      body: { spec: { ephemeralContainers: [container] } },
      signal,
    });
    onAdded(name);
  };
  return (
    <Confirm verb="Debug" title="Add a debug container" action={add}>
      <p>It shares the network and the processes of {target}, and exits after an hour.</p>
      <label>
        Image <input name="image" required defaultValue="busybox:1.36" />
      </label>
    </Confirm>
  );
}
