// Everything about one object on one page. The kind decides which panels there are.

import type { Node, Pod } from "kubernetes-types/core/v1";
import { useAccess } from "../api/access";
import { type Column, type Row, useLive } from "../api/live";
import { NODES, PODS, type Resource } from "../api/resources";
import { useUsageColumns } from "../api/usage";
import { Data } from "../data/Data";
import { hasValues, type KeyEdit } from "../data/values";
import { Blocks } from "../describe/Blocks";
import { describe } from "../describe/kinds";
import { Flow } from "../flow/Flow";
import { count } from "../format";
import { Allocated } from "../panels/Allocated";
import { Autoscaler, AutoscalersOf } from "../panels/Autoscaler";
import { Conditions } from "../panels/Conditions";
import { Details } from "../panels/Details";
import { Events } from "../panels/Events";
import { Failure } from "../panels/Failure";
import { Pending } from "../panels/Pending";
import { Endpoints, Related } from "../panels/Related";
import { Rollout } from "../panels/Rollout";
import { Usage } from "../panels/Usage";
import { useStore } from "../state/store";
import { isNarrow } from "../widgets/narrow";
import { Section } from "../widgets/Section";
import { Table } from "../widgets/Table";
import { childrenOf, isOwnedBy, podsOf, ROLLS_OUT } from "../workloads/workload";

interface Props {
  resource: Resource;
  row: Row;
  columns: Column[];
  onEditKey: (edit: KeyEdit) => void;
}

export function Summary({ resource, row, columns, onEditKey }: Props) {
  const [{ id }, { object }] = [resource, row];
  const namespace = object.metadata?.namespace;
  const may = useAccess(namespace);
  const selected = may("list", "", "pods") ? podsOf(resource, object) : undefined;
  const usage = useUsageColumns(selected && "pods", namespace, { labelSelector: selected?.labelSelector });
  const isPhone = useStore(isNarrow);
  const blocks = describe(id, object);
  // The state of a workload, a node or a pod's containers comes before the events, and the spec after them.
  const isStateFirst = id !== "services" && (!!podsOf(resource, object) || id === "cronjobs.batch");
  const leading = isStateFirst ? [] : blocks.filter((it) => id !== "pods" || /container /i.test(it.title));
  const pods = useLive(selected && { ...selected, table: "metadata" });
  const candidates = useLive(childrenOf(resource, object));
  const children = candidates.rows.filter((it) => isOwnedBy(it.object, object));
  const pod = id === "pods" ? (object as Pod) : undefined;
  const related = id === "nodes" ? [] : [...pods.rows, ...children].map((it) => it.object);
  return (
    <>
      {pod?.status?.phase === "Pending" && !pod.spec?.nodeName && <Pending pod={pod} />}
      <Details resource={resource} row={row} columns={columns} />
      <Flow resource={resource} object={object} />
      {id === "horizontalpodautoscalers.autoscaling" && <Autoscaler hpa={object} />}
      {hasValues(object) && <Data resource={resource} object={object} onEdit={onEditKey} />}
      {id === "services" && <Endpoints service={object} />}
      <Blocks blocks={leading} />
      {id === "nodes" && <Allocated node={object as Node} />}
      {id === "nodes" && <Failure node={object.metadata?.name ?? ""} />}
      <Related resource={resource} object={object} />
      {pod?.spec?.nodeName && <Usage of={PODS} objects={[object]} />}
      {id === "nodes" && <Usage of={NODES} objects={[object]} />}
      {selected && (
        <Section title="Pods" note={count(pods.rows.length, "pod")}>
          <Table
            resource="pods"
            live={pods}
            namespaces={id === "nodes"}
            wide={id !== "nodes" && !isPhone}
            extras={usage}
          />
        </Section>
      )}
      {id === "cronjobs.batch" && (
        <Section title="Jobs">
          <Table resource="jobs.batch" live={{ ...candidates, rows: children }} />
        </Section>
      )}
      {resource.subresources.includes("scale") && resource.namespaced && (
        <AutoscalersOf resource={resource} object={object} />
      )}
      {selected && id !== "nodes" && pods.rows.length > 0 && (
        <Usage of={PODS} objects={pods.rows.map((it) => it.object)} />
      )}
      {ROLLS_OUT.has(id) && (
        <Rollout
          resource={resource}
          object={object}
          revisions={children.map((it) => it.object)}
          error={candidates.error}
        />
      )}
      <Conditions object={object} />
      {resource.plural !== "events" && may("list", "", "events") && (
        <Events
          resource={resource}
          object={object}
          related={selected || id === "cronjobs.batch" ? related : undefined}
        />
      )}
      <Blocks blocks={blocks.filter((it) => !leading.includes(it))} />
    </>
  );
}
