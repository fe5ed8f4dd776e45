// Other objects that belong on an object's page: those that refer to it, its endpoints, a namespace's quotas.

import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import type { NetworkPolicy } from "kubernetes-types/networking/v1";
import { useContext, useState } from "preact/hooks";
import { useAccess } from "../api/access";
import { type Live, type Source, useLive } from "../api/live";
import { type KubeObject, pathOf, type Resource, titleOf } from "../api/resources";
import { Described } from "../describe/Blocks";
import { describe } from "../describe/kinds";
import { link } from "../describe/model";
import { endpointsOf } from "../describe/network";
import { REFERRERS, refersTo } from "../describe/referrers";
import { count } from "../format";
import { listLink } from "../state/route";
import { Kinds } from "../widgets/ObjectLink";
import { Section } from "../widgets/Section";
import { Table } from "../widgets/Table";
import { selectorText } from "../workloads/workload";

const SHOWN = 20;
const CONTENTS = [
  "pods",
  "deployments.apps",
  "statefulsets.apps",
  "cronjobs.batch",
  "services",
  "configmaps",
  "secrets",
  "persistentvolumeclaims",
  "events",
];

interface Props {
  resource: Resource;
  object: KubeObject;
}

/** Undefined until it is listed, and if the server has no such kind or the user may not list it. */
function useListed<T = KubeObject>(id: string, namespace?: string, more?: Partial<Source>): Live<T> | undefined {
  const resource = useContext(Kinds).get(id);
  const scope = resource?.namespaced ? namespace : undefined;
  const may = useAccess(scope);
  const source =
    resource && may("list", resource.group, resource.plural) ? { path: pathOf(resource, scope), ...more } : undefined;
  const live = useLive<T>(source);
  return source && (live.rows.length > 0 || !(live.loading || live.error)) ? live : undefined;
}

function Referrers({ id, resource, object }: Props & { id: string }) {
  const { namespace, name } = object.metadata ?? {};
  const fieldSelector =
    id === "pods" && resource.id === "serviceaccounts" ? `spec.serviceAccountName=${name}` : undefined;
  const [isWhole, setWhole] = useState(id !== "pods");
  const live = useListed(id, namespace, { table: "full", fieldSelector, onePage: !isWhole });
  const kind = useContext(Kinds).get(id);
  const rows = live?.rows.filter((it) => refersTo(id, it.object, resource, object)) ?? [];
  if (!live || !kind || (rows.length === 0 && id !== "pods")) return null;
  return (
    <Section title={`Used by ${titleOf(kind)}`} note={rows.length > 0 && rows.length}>
      {rows.length > 0 ? (
        <Table resource={id} live={{ ...live, rows }} namespaces={kind.namespaced && !namespace} />
      ) : (
        !live.isPartial && <p class="empty">{live.loading ? "Loading…" : "No pod uses it."}</p>
      )}
      {live.isPartial && (
        <div class="toolbar spaced">
          <span class="muted">The search stopped after {count(live.rows.length, "pod")}.</span>
          <button onClick={() => setWhole(true)}>Search all pods</button>
        </div>
      )}
    </Section>
  );
}

export function Endpoints({ service: { metadata, spec } }: { service: KubeObject }) {
  const labelSelector = `kubernetes.io/service-name=${metadata?.name}`;
  const live = useListed<EndpointSlice>("endpointslices.discovery.k8s.io", metadata?.namespace, { labelSelector });
  if (!live || (spec as { type?: string }).type === "ExternalName") return null;
  return <Described block={endpointsOf(live.rows.map((it) => it.object))} />;
}

function SelectedPods({ policy: { metadata, spec } }: { policy: NetworkPolicy }) {
  const labelSelector = selectorText(spec?.podSelector ?? {});
  const live = useListed("pods", metadata?.namespace, { labelSelector, table: "metadata" });
  if (!live) return null;
  return (
    <Section title="Pods" note={count(live.rows.length, "pod")}>
      <Table resource="pods" live={live} />
    </Section>
  );
}

/** The first block of each object of a kind in a namespace. */
function Policies({ id, kind, namespace }: { id: string; kind: string; namespace: string }) {
  const objects = useListed(id, namespace)?.rows.slice(0, SHOWN) ?? [];
  return (
    <>
      {objects.map(({ object }) => {
        const [block] = describe(id, object);
        const note = link(kind, object.metadata?.name, { namespace });
        return block && <Described key={object.metadata?.uid} block={{ ...block, note }} />;
      })}
    </>
  );
}

function Contents({ namespace }: { namespace: string }) {
  const [catalog, may] = [useContext(Kinds), useAccess(namespace)];
  const kinds = CONTENTS.flatMap((id) => catalog.get(id) ?? []).filter((it) => may("list", it.group, it.plural));
  return (
    <>
      {kinds.length > 0 && (
        <Section title="Contents">
          <div class="toolbar spaced">
            {kinds.map((it) => (
              <a key={it.id} href={listLink(it.id, namespace)}>
                {titleOf(it)}
              </a>
            ))}
          </div>
        </Section>
      )}
      <Policies id="resourcequotas" kind="ResourceQuota" namespace={namespace} />
      <Policies id="limitranges" kind="LimitRange" namespace={namespace} />
    </>
  );
}

export function Related({ resource, object }: Props) {
  return (
    <>
      {resource.id === "namespaces" && <Contents namespace={object.metadata?.name ?? ""} />}
      {resource.id === "networkpolicies.networking.k8s.io" && <SelectedPods policy={object as NetworkPolicy} />}
      {REFERRERS[resource.id]?.map((id) => (
        <Referrers key={id} id={id} resource={resource} object={object} />
      ))}
    </>
  );
}
