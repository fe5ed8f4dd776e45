// A pod's containers, and why one is not running.

import type { ContainerState, Pod } from "kubernetes-types/core/v1";
import { printable } from "../format";
import { Badge } from "../widgets/Badge";
import { Plain } from "../widgets/Plain";
import { Section } from "../widgets/Section";

const word = (state?: ContainerState) =>
  state?.running ? "Running" : (state?.waiting?.reason ?? state?.terminated?.reason ?? "Waiting");
const amounts = (list?: Record<string, string>) =>
  Object.entries(list ?? {})
    .map((it) => it.join(" "))
    .join(", ") || "–";

export function Containers({ pod: { spec, status } }: { pod: Pod }) {
  const statuses = [...(status?.initContainerStatuses ?? []), ...(status?.containerStatuses ?? [])];
  return (
    <Section title="Containers">
      <Plain columns={["Name", "Image", "State", "Restarts", "Requests", "Limits"]}>
        {[...(spec?.initContainers ?? []), ...(spec?.containers ?? [])].map(({ name, image = "", resources }) => {
          const own = statuses.find((it) => it.name === name);
          const exit = own?.state?.terminated ?? own?.lastState?.terminated;
          return (
            <tr key={name}>
              <td>{name}</td>
              <td>{printable(image)}</td>
              <td>
                <Badge text={word(own?.state)} />
                <p class="muted">{printable(own?.state?.waiting?.message ?? "")}</p>
                {exit && (
                  <p class="muted">
                    {printable(`last exit code ${exit.exitCode} (${exit.reason}) ${exit.message ?? ""}`)}
                  </p>
                )}
              </td>
              <td>{own?.restartCount ?? 0}</td>
              <td>{amounts(resources?.requests)}</td>
              <td>{amounts(resources?.limits)}</td>
            </tr>
          );
        })}
      </Plain>
    </Section>
  );
}
