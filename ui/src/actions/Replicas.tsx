// The field of the scale dialog, with a warning if an autoscaler will overwrite the number.

import type { HorizontalPodAutoscaler } from "kubernetes-types/autoscaling/v2";
import { useLayoutEffect, useRef } from "preact/hooks";
import { useLive } from "../api/live";
import { useRequest } from "../api/poll";
import { AUTOSCALERS, type KubeObject, pathOf, pathTo, type Resource } from "../api/resources";
import { objectLink } from "../state/route";
import { Problem } from "../widgets/Problem";

const SHOWN = 5;

interface Props {
  resource: Resource;
  objects: KubeObject[];
  namespace: string;
}

export function Replicas({ resource, objects, namespace }: Props) {
  // The scale subresource knows the number also for a custom resource.
  const { data, error } = useRequest<{ spec?: { replicas?: number } }>(
    `${pathTo(resource, objects[0] ?? {})}/scale`,
    3600,
  );
  const scales = ({ metadata, spec }: HorizontalPodAutoscaler) =>
    spec?.scaleTargetRef.kind === resource.kind &&
    objects.some(
      (it) => it.metadata?.name === spec.scaleTargetRef.name && it.metadata.namespace === metadata?.namespace,
    );
  const autoscalers = useLive<HorizontalPodAutoscaler>({ path: pathOf(AUTOSCALERS, namespace) })
    .rows.map((it) => it.object)
    .filter(scales);
  const current = data && objects.length === 1 ? String(data.spec?.replicas ?? 0) : undefined;
  const field = useRef<HTMLInputElement>(null);
  // The number arrives after the dialog has opened. It never joins a typed one, and typing replaces it.
  useLayoutEffect(() => {
    const input = field.current;
    if (!input || input.value || !current) return;
    input.value = current;
    if (input === document.activeElement) input.select();
  }, [current]);
  return (
    <>
      <Problem error={error} />
      {autoscalers.slice(0, SHOWN).map((it) => (
        <p key={it.metadata?.uid} class="problem warning">
          The autoscaler <a href={objectLink("horizontalpodautoscalers.autoscaling", it)}>{it.metadata?.name}</a> keeps{" "}
          {it.spec?.scaleTargetRef.name} between {it.spec?.minReplicas ?? 1} and {it.spec?.maxReplicas} replicas, and
          will overwrite any number but 0. Change its range instead.
        </p>
      ))}
      <label>
        Replicas
        <input ref={field} name="replicas" type="number" min={0} required />
      </label>
    </>
  );
}
