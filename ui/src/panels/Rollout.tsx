// A workload's revisions, with a way back to each.

import { Confirm } from "../actions/Confirm";
import { useAccess } from "../api/access";
import { request } from "../api/client";
import { type KubeObject, pathTo, type Resource } from "../api/resources";
import { printable } from "../format";
import { progressOf, type Revision, revisionOf } from "../workloads/rollout";
import { Age } from "../widgets/Age";
import { Badge } from "../widgets/Badge";
import { Plain } from "../widgets/Plain";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";
import { Changes } from "../yaml/Changes";
import { difference, toYaml } from "../yaml/manifest";

interface Props {
  resource: Resource;
  object: KubeObject;
  revisions: KubeObject[];
  error?: Error;
}

export function Rollout({ resource, object, revisions, error }: Props) {
  const sorted = revisions.map((it) => revisionOf(object, it)).sort((a, b) => b.number - a.number);
  const mayPatch = useAccess(object.metadata?.namespace)(
    "patch",
    resource.group,
    resource.plural,
    object.metadata?.name,
  );
  const hasCounts = object.kind === "Deployment";
  const isPaused = (object.spec as { paused?: boolean }).paused;
  return (
    <Section title="Rollout" note={<Badge {...progressOf(object)} />}>
      <Problem error={error} />
      <Plain stacks columns={["Revision", "Images", ...(hasCounts ? ["Pods"] : []), "Age", "Change cause", "Action"]}>
        {sorted.map((it, index) => (
          <tr key={it.number}>
            <td data-label="Revision">{it.number}</td>
            <td data-label="Images">{printable(it.images)}</td>
            {hasCounts && <td data-label="Pods">{it.replicas}</td>}
            <td data-label="Age">
              <Age since={it.created} />
            </td>
            <td data-label="Cause">{printable(it.cause) || "–"}</td>
            <td>
              {index === 0 && <span class="muted">current</span>}
              {index > 0 && !isPaused && mayPatch && (
                <Confirm
                  verb="Roll back"
                  title={`Roll back to revision ${it.number}`}
                  action={() => request(pathTo(resource, object), { method: "PATCH", ...it.rollback })}
                >
                  <p>The pods are replaced, with these changes:</p>
                  <TemplateChanges from={sorted[0]} to={it} />
                </Confirm>
              )}
            </td>
          </tr>
        ))}
      </Plain>
    </Section>
  );
}

function TemplateChanges({ from, to }: { from?: Revision; to: Revision }) {
  return <Changes lines={difference(toYaml(from?.template ?? {}), toYaml(to.template ?? {}))} />;
}
