// The overview's figures. One that the user may not read is left out.

import type { ComponentChildren } from "preact";
import type { Tone } from "../format";
import { isReady } from "../panels/Nodes";
import type { Quorum } from "../panels/Servers";
import { listLink } from "../state/route";
import { Age } from "../widgets/Age";
import type { Observed } from "./observe";

const BACKUP_MAX_AGE_S = 2 * 86_400;

/** The filter of the overview's address that lists the pending pods. */
export const PENDING = "Pending";

function Tile({
  title,
  tone,
  detail,
  children,
}: {
  title: string;
  tone: Tone;
  detail?: ComponentChildren;
  children: ComponentChildren;
}) {
  return (
    <div class={`card tile ${tone}`}>
      <dt>{title}</dt>
      <dd class="figure">{children}</dd>
      <dd class="muted">{detail}</dd>
    </div>
  );
}

const share = (part: number, whole: number) => `${part.toLocaleString("en")} of ${whole.toLocaleString("en")}`;

export function Tiles({
  observed: { nodes, running, pending },
  quorum,
  namespace,
}: {
  observed: Observed;
  quorum?: Quorum;
  namespace: string;
}) {
  const up = quorum?.servers.filter((it) => !it.error).length ?? 0;
  const readyNodes = nodes.objects.filter(isReady).length;
  const readyPods = running.rows.filter((it) => /^(\d+)\/\1$/.test(String(it.cells[1]))).length;
  const backup = quorum?.lastBackup;
  return (
    <dl class="tiles">
      {running.isComplete && (
        <Tile
          title="Running pods ready"
          tone={readyPods === running.rows.length ? "good" : "warn"}
          detail={<a href={listLink("pods", namespace)}>all pods</a>}
        >
          {share(readyPods, running.rows.length)}
        </Tile>
      )}
      {pending.isComplete && (
        <Tile
          title="Pending pods"
          tone={pending.rows.length > 0 ? "warn" : "good"}
          detail={pending.rows.length > 0 && <a href={listLink("", namespace, PENDING)}>list them</a>}
        >
          {pending.rows.length.toLocaleString("en")}
        </Tile>
      )}
      {nodes.isComplete && (
        <Tile title="Nodes ready" tone={readyNodes > 0 && readyNodes === nodes.rows.length ? "good" : "bad"}>
          {share(readyNodes, nodes.rows.length)}
        </Tile>
      )}
      {quorum && (
        <>
          <Tile
            title="Servers up"
            tone={up === quorum.servers.length ? "good" : "bad"}
            detail={`quorum needs ${quorum.quorum}`}
          >
            {share(up, quorum.servers.length)}
          </Tile>
          <Tile
            title="Last backup"
            tone={backup && backup > quorum.now - BACKUP_MAX_AGE_S ? "good" : "warn"}
            detail={!backup && <code>caravel snapshot save</code>}
          >
            {backup ? (
              <>
                <Age since={backup * 1000} /> ago
              </>
            ) : (
              "none"
            )}
          </Tile>
        </>
      )}
    </dl>
  );
}
