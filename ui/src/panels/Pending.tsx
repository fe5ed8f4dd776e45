// Why a pod is pending: each filter's verdict on each node, and what would help.

import type { Pod } from "kubernetes-types/core/v1";
import { useRequest } from "../api/poll";
import { pathTo, PODS } from "../api/resources";
import { printable } from "../format";
import { objectLink } from "../state/route";
import { Badge } from "../widgets/Badge";
import { Plain } from "../widgets/Plain";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";

const SHOWN = 100;

interface Report {
  notes: string[];
  nodes: { name: string; refusals: { plugin: string; reason: string; advice: string[] }[] }[];
}

export function Pending({ pod }: { pod: Pod }) {
  const { data, error } = useRequest<Report>(pathTo(PODS, pod), 10, { report: "scheduling" });
  const said = pod.status?.conditions?.find((it) => it.type === "PodScheduled")?.message;
  const nodes = data?.nodes.toSorted((a, b) => a.refusals.length - b.refusals.length) ?? [];
  return (
    <Section
      title="Why is this pod pending?"
      note={nodes.length > SHOWN && `the ${SHOWN} closest of ${nodes.length} nodes`}
    >
      {(data?.notes ?? (said ? [said] : [])).map((it) => (
        <p key={it} class="sentence">
          {printable(it)}
        </p>
      ))}
      {error?.status === 403 ? (
        <p class="muted">The reasons for each node need the right to list nodes and all pods.</p>
      ) : (
        <Problem error={error} />
      )}
      {nodes.length > 0 && (
        <Plain columns={["Node", "Why not", "What would help"]}>
          {nodes.slice(0, SHOWN).flatMap(({ name, refusals }) => {
            const node = (
              <td class="nowrap" rowSpan={Math.max(1, refusals.length)}>
                <a href={objectLink("nodes", { metadata: { name } })}>{name}</a>
              </td>
            );
            if (refusals.length === 0) {
              return (
                <tr key={name}>
                  {node}
                  <td colSpan={2}>
                    <Badge text="fits" tone="good" />
                  </td>
                </tr>
              );
            }
            return refusals.map((it, index) => (
              <tr key={`${name}/${index}`}>
                {index === 0 && node}
                <td>
                  {printable(it.reason)}
                  <p class="muted">{it.plugin}</p>
                </td>
                <td>
                  {it.advice.map((advice) => (
                    <p key={advice}>{printable(advice)}</p>
                  ))}
                </td>
              </tr>
            ));
          })}
        </Plain>
      )}
    </Section>
  );
}
