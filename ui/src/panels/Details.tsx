// An object's columns and its metadata: namespace, owners, labels, annotations and finalizers.

import type { Column, Row } from "../api/live";
import type { Resource } from "../api/resources";
import { conceal } from "../data/values";
import { Facts, Shown } from "../describe/Blocks";
import { link, linkTo, type Value } from "../describe/model";
import { cellText, printable } from "../format";
import { listLink } from "../state/route";
import { Age } from "../widgets/Age";
import { readinessOf } from "../widgets/fields";

/** Columns that the description below shows better. */
const DESCRIBED =
  /^(Age|Created At|Containers|Images|Selector|Pod-Selector|Message|Subobject|Source|First Seen|Count)$/;
const MAX_LABELS = 200;

interface Props {
  resource: Resource;
  row: Row;
  columns: Column[];
}

export function Details({ resource, row, columns }: Props) {
  const { namespace, labels = {}, ownerReferences = [], creationTimestamp, ...metadata } = row.object.metadata ?? {};
  const annotations = Object.entries(conceal(row.object).metadata?.annotations ?? {});
  const facts: [string, Value][] = [];
  for (const [index, { name, format }] of columns.entries()) {
    const text = cellText(row.cells[index]);
    const isRepeated = DESCRIBED.test(name) || (resource.plural === "events" && name === "Object");
    if (format === "name" || isRepeated || /^(|<none>|<unset>)$/.test(text)) continue;
    if (resource.id === "pods" && name === "Node") facts.push([name, link("Node", text)]);
    else if (name === "Ready") facts.push([name, { badge: text, tone: readinessOf(columns)(row) }]);
    else facts.push([name, /^(Status|Phase|Type)$/.test(name) ? { badge: text } : text]);
  }
  if (namespace) facts.push(["Namespace", link("Namespace", namespace)]);
  for (const owner of ownerReferences) facts.push(["Owner", linkTo({ ...owner, namespace })]);
  if (metadata.finalizers) facts.push(["Finalizers", metadata.finalizers]);
  if (metadata.deletionTimestamp) facts.push(["Deletion time", { time: metadata.deletionTimestamp }]);
  return (
    <section class="card" aria-label="Details">
      <dl class="facts">
        {facts.map(([name, value], index) => (
          <div key={index}>
            <dt>{printable(name)}</dt>
            <dd>
              <Shown value={value} />
            </dd>
          </div>
        ))}
        <div>
          <dt>Age</dt>
          <dd>
            <Age since={creationTimestamp} />
          </dd>
        </div>
      </dl>
      {Object.keys(labels).length > 0 && (
        <ul class="labels" aria-label="Labels">
          {Object.entries(labels)
            .slice(0, MAX_LABELS)
            .map((label) => (
              <li key={label[0]}>
                <a href={listLink(resource.id, namespace, label.join("="))}>{label.join("=")}</a>
              </li>
            ))}
        </ul>
      )}
      {annotations.length > 0 && (
        <details class="annotations">
          <summary>Annotations ({annotations.length})</summary>
          <Facts facts={annotations.map(([key, value]) => [key, { code: value }])} />
        </details>
      )}
    </section>
  );
}
