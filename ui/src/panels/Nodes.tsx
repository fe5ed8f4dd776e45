// The nodes with their usage; those that are not ready come first.

import type { Node } from "kubernetes-types/core/v1";
import type { Live } from "../api/live";
import { useRequest } from "../api/poll";
import { type KubeObject, metricsOf, NODES, pathOf } from "../api/resources";
import { quantity } from "../format";
import { objectLink } from "../state/route";
import { Age } from "../widgets/Age";
import { Badge } from "../widgets/Badge";
import { Meter } from "../widgets/Meter";
import { Plain } from "../widgets/Plain";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";

const SHOWN = 200;

interface NodeMetrics extends KubeObject {
  usage: { cpu: string; memory: string };
}

export const isReady = (node: Node): boolean =>
  !!node.status?.conditions?.some((it) => it.type === "Ready" && it.status === "True");

export function Nodes({ nodes }: { nodes: Live<Node> }) {
  const metrics = useRequest<{ items: NodeMetrics[] }>(pathOf(metricsOf(NODES)), 10);
  const usages = new Map(metrics.data?.items.map((it) => [it.metadata?.name, it.usage]));
  const sorted = nodes.rows
    .map((it) => it.object)
    .sort(
      (a, b) =>
        Number(isReady(a)) - Number(isReady(b)) || (a.metadata?.name ?? "").localeCompare(b.metadata?.name ?? ""),
    );
  return (
    <Section title="Nodes" note={sorted.length > SHOWN && <a href="#/nodes">all {sorted.length}</a>}>
      <Problem error={nodes.error} />
      {sorted.length > 0 && (
        <Plain columns={["Name", "Status", "CPU", "Memory", "Version", "Age"]}>
          {sorted.slice(0, SHOWN).map((node) => {
            const [usage, capacity] = [usages.get(node.metadata?.name), node.status?.capacity];
            const pressures = node.status?.conditions?.filter(
              (it) => it.type.endsWith("Pressure") && it.status === "True",
            );
            return (
              <tr key={node.metadata?.name}>
                <td>
                  <a href={objectLink("nodes", node)}>{node.metadata?.name}</a>
                </td>
                <td>
                  <Badge text={isReady(node) ? "Ready" : "NotReady"} />{" "}
                  {node.spec?.unschedulable && <Badge text="SchedulingDisabled" />}
                  {pressures?.map((it) => (
                    <Badge key={it.type} text={it.type} tone="warn" />
                  ))}
                </td>
                <td>
                  <Meter used={quantity(usage?.cpu)} total={quantity(capacity?.cpu)} unit="cores" />
                </td>
                <td>
                  <Meter used={quantity(usage?.memory)} total={quantity(capacity?.memory)} unit="bytes" />
                </td>
                <td>{node.status?.nodeInfo?.kubeletVersion}</td>
                <td>
                  <Age since={node.metadata?.creationTimestamp} />
                </td>
              </tr>
            );
          })}
        </Plain>
      )}
    </Section>
  );
}
