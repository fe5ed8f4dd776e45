// Everything about one object on one page. The kind decides which panels there are.

import type { Pod } from "kubernetes-types/core/v1";
import { type Column, type Row, useLive } from "../api/live";
import { type Catalog, NODES, PODS, type Resource } from "../api/resources";
import { count } from "../format";
import { Autoscaler, AutoscalersOf } from "../panels/Autoscaler";
import { Conditions } from "../panels/Conditions";
import { Containers } from "../panels/Containers";
import { Details } from "../panels/Details";
import { Events } from "../panels/Events";
import { Pending } from "../panels/Pending";
import { Rollout } from "../panels/Rollout";
import { Usage } from "../panels/Usage";
import { Section } from "../widgets/Section";
import { Table } from "../widgets/Table";
import { childrenOf, isOwnedBy, podsOf, ROLLS_OUT } from "../workload";

interface Props {
  resource: Resource;
  row: Row;
  columns: Column[];
  catalog: Catalog;
}

export function Summary({ resource, row, columns, catalog }: Props) {
  const [{ id }, { object }] = [resource, row];
  const selected = podsOf(resource, object);
  const pods = useLive(selected && { ...selected, table: "metadata" });
  const candidates = useLive(childrenOf(resource, object));
  const children = candidates.rows.filter((it) => isOwnedBy(it.object, object));
  const pod = id === "pods" ? (object as Pod) : undefined;
  const related = id === "nodes" ? [] : [...pods.rows, ...children].map((it) => it.object);
  return (
    <>
      {pod?.status?.phase === "Pending" && !pod.spec?.nodeName && <Pending pod={pod} />}
      <Details resource={resource} row={row} columns={columns} catalog={catalog} />
      {id === "horizontalpodautoscalers.autoscaling" && <Autoscaler hpa={object} />}
      {pod && <Containers pod={pod} />}
      {pod?.spec?.nodeName && <Usage of={PODS} objects={[object]} />}
      {id === "nodes" && <Usage of={NODES} objects={[object]} />}
      {selected && (
        <Section title="Pods" note={count(pods.rows.length, "pod")}>
          <Table resource="pods" live={pods} namespaces={id === "nodes"} wide={id !== "nodes"} />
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
      {resource.plural !== "events" && (
        <Events
          resource={resource}
          object={object}
          related={selected || id === "cronjobs.batch" ? related : undefined}
        />
      )}
    </>
  );
}
