// The first page: what is broken, and then the state of the cluster or of one namespace.

import { review } from "../api/access";
import { useRequestIf } from "../api/readable";
import type { Catalog } from "../api/resources";
import { count, printable } from "../format";
import type { DoctorFinding } from "../overview/finding";
import { Findings } from "../overview/Findings";
import { useObserved } from "../overview/observe";
import { useScope } from "../overview/scope";
import { PENDING, Tiles } from "../overview/Tiles";
import { Doctor } from "../panels/Doctor";
import { Nodes } from "../panels/Nodes";
import { type Quorum, Servers } from "../panels/Servers";
import { listLink, type Route } from "../state/route";
import { Namespaces } from "../widgets/Namespaces";
import { Section } from "../widgets/Section";
import { Table } from "../widgets/Table";

export function Overview({ at, catalog }: { at: Route; catalog: Catalog }) {
  const { namespace, isAllowed } = useScope(at);
  return (
    <div class="page">
      <header class="title">
        <h1>Overview {namespace && <span class="muted">{printable(namespace)}</span>}</h1>
        <Namespaces key={at.namespace} value={at.namespace} onChange={(it) => (location.hash = listLink("", it))} />
      </header>
      {namespace !== undefined && !isAllowed && (
        <p class="card">
          You may not list pods in {namespace ? "this namespace" : "all namespaces"}. Enter a namespace in which you
          have rights.
        </p>
      )}
      {namespace !== undefined && (isAllowed || !namespace) && (
        <State
          key={namespace}
          catalog={catalog}
          namespace={namespace}
          hasPods={isAllowed}
          listsPending={at.filter === PENDING}
        />
      )}
    </div>
  );
}

interface Props {
  catalog: Catalog;
  namespace: string;
  hasPods: boolean;
  listsPending: boolean;
}

function State({ catalog, namespace, hasPods, listsPending }: Props) {
  const observed = useObserved(catalog, namespace);
  const mayGet = (path: string) => !namespace && review("", { verb: "get", path });
  const quorum = useRequestIf<Quorum>(mayGet("/caravel/servers"), "/caravel/servers", 5);
  const mayDiagnose = mayGet("/caravel/doctor");
  const doctor = useRequestIf<{ findings: DoctorFinding[] }>(mayDiagnose, "/caravel/doctor", 30);
  const { pending, nodes } = observed;
  return (
    <>
      {listsPending ? (
        <Section
          title="Pending pods"
          note={
            <>
              {count(pending.rows.length, "pod")} · <a href={listLink("", namespace)}>back to all problems</a>
            </>
          }
        >
          <Table resource="pods" live={pending} namespaces={!namespace} />
        </Section>
      ) : (
        hasPods && (
          <Findings doctor={mayDiagnose === false ? undefined : doctor} catalog={catalog} namespace={namespace} />
        )
      )}
      <Tiles observed={observed} quorum={quorum.data} namespace={namespace} />
      <Doctor findings={doctor.data?.findings.filter((it) => !hasPods || it.severity === "notice") ?? []} />
      {mayGet("/caravel/servers") && <Servers quorum={quorum} />}
      {!namespace && nodes.rows.length > 0 && <Nodes nodes={nodes} />}
    </>
  );
}
