// The first page: is the cluster healthy, and what needs attention?

import type { Node } from "kubernetes-types/core/v1";
import type { ComponentChildren } from "preact";
import { useLive } from "../api/live";
import { useRequest } from "../api/poll";
import { NODES, pathOf, PODS } from "../api/resources";
import type { Tone } from "../format";
import { Doctor } from "../panels/Doctor";
import { isReady, Nodes } from "../panels/Nodes";
import { type Quorum, Servers } from "../panels/Servers";
import { listLink } from "../route";
import { Age } from "../widgets/Age";

const BACKUP_MAX_AGE_S = 2 * 86_400;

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

export function Overview() {
  const quorum = useRequest<Quorum>("/caravel/servers", 5);
  const nodes = useLive<Node>({ path: pathOf(NODES) });
  const pending = useLive({ path: pathOf(PODS), fieldSelector: "status.phase=Pending", table: "metadata" });
  const servers = quorum.data?.servers ?? [];
  const up = servers.filter((it) => !it.error).length;
  const ready = nodes.rows.filter((it) => isReady(it.object)).length;
  const backup = quorum.data?.lastBackup;
  const known = (is: unknown, tone: Tone): Tone => (is ? tone : "");
  const [hasNodes, hasPods] = [!nodes.loading && !nodes.error, !pending.loading && !pending.error];
  return (
    <div class="page">
      <header class="title">
        <h1>Overview</h1>
      </header>
      {nodes.error?.status === 403 && (
        <p>
          Your rights do not cover the whole cluster. Open <a href={listLink("pods")}>Pods</a> and enter a namespace.
        </p>
      )}
      <dl class="tiles">
        <Tile
          title="Servers up"
          tone={known(quorum.data, up === servers.length ? "good" : "bad")}
          detail={quorum.data && `quorum needs ${quorum.data.quorum}`}
        >
          {quorum.data ? `${up} of ${servers.length}` : "–"}
        </Tile>
        <Tile title="Nodes ready" tone={known(hasNodes, ready > 0 && ready === nodes.rows.length ? "good" : "bad")}>
          {hasNodes ? `${ready} of ${nodes.rows.length}` : "–"}
        </Tile>
        <Tile
          title="Pending pods"
          tone={known(hasPods, pending.rows.length ? "warn" : "good")}
          detail={pending.rows.length > 0 && <a href={listLink("pods", "", "Pending")}>see why</a>}
        >
          {hasPods ? pending.rows.length.toLocaleString("en") : "–"}
        </Tile>
        <Tile
          title="Last backup"
          tone={known(quorum.data, backup && backup > quorum.data!.now - BACKUP_MAX_AGE_S ? "good" : "warn")}
          detail={quorum.data && !backup && <code>caravel snapshot save</code>}
        >
          {backup ? (
            <>
              <Age since={backup * 1000} /> ago
            </>
          ) : quorum.data ? (
            "none"
          ) : (
            "–"
          )}
        </Tile>
      </dl>
      <Doctor />
      <Servers quorum={quorum} />
      <Nodes nodes={nodes} />
    </div>
  );
}
