// The events of an object and of what belongs to it, the newest first.

import type { Event } from "kubernetes-types/core/v1";
import { useLive } from "../api/live";
import { EVENTS, type KubeObject, pathOf, type Resource } from "../api/resources";
import { Shown } from "../describe/Blocks";
import { linkTo } from "../describe/model";
import { printable } from "../format";
import { Age } from "../widgets/Age";
import { Badge } from "../widgets/Badge";
import { byWrite, lastSeen } from "../widgets/fields";
import { Plain } from "../widgets/Plain";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";

const SHOWN = 30;

export function Events({
  resource,
  object,
  related,
}: {
  resource: Resource;
  object: KubeObject;
  related?: KubeObject[];
}) {
  const { namespace, name, uid } = object.metadata ?? {};
  // A node's own events carry its name as the UID.
  const own =
    resource.id === "nodes" ? `involvedObject.kind=Node,involvedObject.name=${name}` : `involvedObject.uid=${uid}`;
  const isWide = !!related && !!namespace;
  const live = useLive<Event>({ path: pathOf(EVENTS, namespace), fieldSelector: isWide ? undefined : own });
  const uids = new Set([uid, ...(related ?? []).map((it) => it.metadata?.uid)]);
  const events = live.rows
    .map((it) => it.object)
    .filter((it) => !isWide || uids.has(it.involvedObject.uid))
    .sort((a, b) => lastSeen(b).localeCompare(lastSeen(a)) || byWrite(b, a));
  return (
    <Section title="Events" note={events.length > SHOWN && `the newest ${SHOWN} of ${events.length}`}>
      <Problem error={live.error} />
      {events.length === 0 && !live.error && <p class="empty">{live.loading ? "Loading…" : "No recent events."}</p>}
      {events.length > 0 && (
        <Plain stacks columns={["Last seen", "Reason", ...(isWide ? ["Object"] : []), "Message"]}>
          {events.slice(0, SHOWN).map((it) => (
            <tr key={it.metadata.uid}>
              <td class="nowrap">
                <Age since={lastSeen(it)} />{" "}
                {(it.series?.count ?? it.count ?? 1) > 1 && <span class="muted">×{it.series?.count ?? it.count}</span>}
              </td>
              <td class="nowrap">
                <Badge text={printable(it.reason ?? "")} tone={it.type === "Warning" ? "warn" : ""} />
              </td>
              {isWide && (
                <td class="nowrap">
                  <Shown value={linkTo(it.involvedObject)} />
                </td>
              )}
              <td>{printable(it.message ?? "")}</td>
            </tr>
          ))}
        </Plain>
      )}
    </Section>
  );
}
