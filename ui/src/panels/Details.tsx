// An object's columns, owners and labels.

import type { HorizontalPodAutoscaler } from "kubernetes-types/autoscaling/v2";
import type { ComponentChildren } from "preact";
import type { Column, Row } from "../api/live";
import { byKind, type Catalog, type Resource } from "../api/resources";
import { cellText, printable } from "../format";
import { objectLink } from "../route";
import { Age } from "../widgets/Age";
import { Badge } from "../widgets/Badge";

interface Props {
  resource: Resource;
  row: Row;
  columns: Column[];
  catalog: Catalog;
}

export function Details({ resource, row: { object, cells }, columns, catalog }: Props) {
  const { namespace, labels = {}, ownerReferences = [], creationTimestamp } = object.metadata ?? {};
  const link = (
    { apiVersion = "", kind, name }: { apiVersion?: string; kind: string; name: string },
    text = `${kind}/${name}`,
  ) => {
    const to = byKind(catalog, apiVersion, kind);
    return to ? (
      <a href={objectLink(to.id, { metadata: { name, namespace: to.namespaced ? namespace : "" } })}>
        {printable(text)}
      </a>
    ) : (
      printable(text)
    );
  };
  const facts: [string, ComponentChildren][] = [];
  for (const [index, { name, format }] of columns.entries()) {
    const text = cellText(cells[index]);
    if (format === "name" || name === "Age" || text === "" || text === "<none>") continue;
    const target =
      resource.group === "autoscaling" &&
      name === "Reference" &&
      (object as HorizontalPodAutoscaler).spec?.scaleTargetRef;
    if (target) facts.push([name, link(target)]);
    else if (resource.id === "pods" && name === "Node") facts.push([name, link({ kind: "Node", name: text }, text)]);
    else facts.push([name, name === "Status" ? <Badge text={text} /> : text]);
  }
  if (resource.id === "secrets" || resource.id === "configmaps") {
    const { data, binaryData } = object as { data?: object; binaryData?: object };
    facts.push(["Keys", Object.keys({ ...data, ...binaryData }).join(", ") || "–"]);
  }
  facts.push(
    ["Age", <Age since={creationTimestamp} />],
    ...ownerReferences.map((it): [string, ComponentChildren] => ["Owner", link(it)]),
  );
  return (
    <section class="card" aria-label="Details">
      <dl class="facts">
        {facts.map(([name, value], index) => (
          <div key={index}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
      </dl>
      {Object.keys(labels).length > 0 && (
        <ul class="labels" aria-label="Labels">
          {Object.entries(labels).map((it) => (
            <li key={it[0]}>{it.join("=")}</li>
          ))}
        </ul>
      )}
    </section>
  );
}
