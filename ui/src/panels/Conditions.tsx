// The conditions of any kind that has them.

import type { KubeObject } from "../api/resources";
import { cellText } from "../format";
import { Age } from "../widgets/Age";
import { Plain } from "../widgets/Plain";
import { Section } from "../widgets/Section";

const SHOWN = 50;

export function Conditions({ object }: { object: KubeObject }) {
  const conditions = (object.status as { conditions?: unknown } | null | undefined)?.conditions;
  if (!Array.isArray(conditions) || conditions.length === 0) return null;
  return (
    <Section title="Conditions">
      <Plain stacks columns={["Type", "Status", "Since", "Reason", "Message"]}>
        {(conditions as (Record<string, unknown> | null)[]).slice(0, SHOWN).map((it, index) => (
          <tr key={index}>
            <td class="nowrap">{cellText(it?.type)}</td>
            <td class="nowrap">{cellText(it?.status)}</td>
            <td class="nowrap">
              <Age since={cellText(it?.lastTransitionTime)} />
            </td>
            <td class="nowrap">{cellText(it?.reason)}</td>
            <td>{cellText(it?.message)}</td>
          </tr>
        ))}
      </Plain>
    </Section>
  );
}
