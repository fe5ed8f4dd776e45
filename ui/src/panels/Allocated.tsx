// A node's capacity, and how much of it its pods request.

import type { Node, Pod } from "kubernetes-types/core/v1";
import { useAccess } from "../api/access";
import { useLive } from "../api/live";
import { pathOf, PODS } from "../api/resources";
import { demandOf } from "../describe/cluster";
import { amount, printable, quantity, type Unit } from "../format";
import { Meter } from "../widgets/Meter";
import { Plain } from "../widgets/Plain";
import { Section } from "../widgets/Section";

const unitOf = (name: string): Unit =>
  name === "cpu" ? "cores" : /^(memory|ephemeral-storage|hugepages-.*)$/.test(name) ? "bytes" : "";

export function Allocated({ node: { metadata, status } }: { node: Node }) {
  const mayList = useAccess(undefined)("list", "", "pods");
  const fieldSelector = `spec.nodeName=${metadata?.name},status.phase!=Succeeded,status.phase!=Failed`;
  const live = useLive<Pod>(mayList ? { path: pathOf(PODS), fieldSelector } : undefined);
  const total = (side: "requests" | "limits", name: string) => {
    if (!mayList || live.loading || live.error) return NaN;
    if (name === "pods") return side === "requests" ? live.rows.length : NaN;
    return live.rows.reduce((sum, it) => sum + demandOf(it.object, side, name), 0);
  };
  return (
    <Section title="Allocated resources" note="the scheduler counts requests">
      <Plain stacks columns={["Resource", "Requests", "Limits", "Allocatable", "Capacity"]}>
        {Object.entries(status?.capacity ?? {})
          .filter(([, capacity]) => quantity(capacity) > 0)
          .map(([name, capacity]) => {
            const [unit, allocatable] = [unitOf(name), quantity(status?.allocatable?.[name] ?? capacity)];
            const limits = total("limits", name);
            return (
              <tr key={name}>
                <td data-label="Resource">{printable(name)}</td>
                <td data-label="Requests">
                  <Meter used={total("requests", name)} total={allocatable} unit={unit} />
                </td>
                <td data-label="Limits">
                  {amount(limits, unit)} {limits > 0 && `(${amount((100 * limits) / allocatable, "percent")})`}
                </td>
                <td data-label="Allocatable">{amount(allocatable, unit)}</td>
                <td data-label="Capacity">{amount(quantity(capacity), unit)}</td>
              </tr>
            );
          })}
      </Plain>
    </Section>
  );
}
