// What is broken: a row for each workload, claim, route, certificate or node, with its cause and a link to the fix.

import type { Event, Pod } from "kubernetes-types/core/v1";
import { useState } from "preact/hooks";
import { useAccess } from "../api/access";
import { request } from "../api/client";
import { usePolled } from "../api/poll";
import { type Catalog, EVENTS, pathOf, PODS } from "../api/resources";
import { clipped, count } from "../format";
import { objectLink } from "../route";
import { Badge } from "../widgets/Badge";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";
import { causeOf } from "./cause";
import { type Finding, type Fix, keyOf, type Reference } from "./finding";
import type { Observed } from "./observe";

const FIRST = 15;
const MOST = 100;
const MAX_CAUSE = 400;

const linkTo = (to: Reference, tab?: string) => objectLink(to.resource, { metadata: to }, tab);

export function Findings({
  observed,
  catalog,
  namespace,
}: {
  observed: Observed;
  catalog: Catalog;
  namespace: string;
}) {
  const { findings, loading, error, unchecked } = observed;
  const [limit, setLimit] = useState(FIRST);
  const hidden = findings.length - limit;
  return (
    <Section
      title="Needs attention"
      note={loading ? "Checking…" : findings.length > 0 && count(findings.length, "problem")}
    >
      <Problem error={error} />
      {findings.length === 0 && !loading && !error && (
        <p>
          <Badge text="All clear" tone="good" /> No problem was found{" "}
          {namespace ? "in this namespace" : "in any namespace"}.
        </p>
      )}
      <ul class="attention">
        {findings.slice(0, limit).map((it) => (
          <Row
            key={`${keyOf(it.about)}/${it.pod ? "" : it.reason}`}
            finding={it}
            catalog={catalog}
            showsNamespace={!namespace}
          />
        ))}
      </ul>
      {hidden > 0 && (
        <p class="muted">
          {limit < MOST ? (
            <button onClick={() => setLimit(MOST)}>Show {Math.min(hidden, MOST - limit)} more</button>
          ) : (
            `${hidden.toLocaleString("en")} more are not shown.${namespace ? "" : " Choose a namespace to see fewer."}`
          )}
        </p>
      )}
      {unchecked.length > 0 && <p class="muted">Not checked, since you may not list them: {unchecked.join(", ")}.</p>}
    </Section>
  );
}

async function explain({ about, pod }: Finding, signal: AbortSignal) {
  if (!pod) return undefined;
  const object = await request<Pod>(pathOf(PODS, about.namespace, pod.name), { signal });
  const query = { fieldSelector: `involvedObject.uid=${object.metadata?.uid},type=Warning` };
  const events = await request<{ items: Event[] }>(pathOf(EVENTS, about.namespace), { query, signal }).catch(
    () => undefined,
  );
  return causeOf(object, events?.items ?? [], about);
}

function Row({ finding, catalog, showsNamespace }: { finding: Finding; catalog: Catalog; showsNamespace: boolean }) {
  const { about, pod } = finding;
  const { data, error } = usePolled(JSON.stringify(pod ?? null), 30, (signal) => explain(finding, signal));
  // A crashing pod's status changes all the time, and the row should not blink.
  const [last, setLast] = useState(data);
  if (data && data !== last) setLast(data);
  const detail = pod && (data ?? last);
  const cause = [finding.cause, detail?.cause].filter(Boolean).join(" ");
  const fix =
    detail?.fix ??
    finding.fix ??
    (pod && { label: "Open the pod", to: { ...about, resource: "pods", name: pod.name } });
  const name = clipped(about.name, 253);
  return (
    <li>
      <Badge text={clipped(finding.reason, 28)} tone={finding.tone} />
      <div>
        <p>
          <span class="muted">{clipped(about.kind, 63)}</span>{" "}
          {about.resource ? <a href={linkTo(about)}>{name}</a> : name}
          <span class="muted">
            {showsNamespace && about.namespace && ` in ${about.namespace}`}
            {finding.extent && ` · ${finding.extent}`}
          </span>
        </p>
        <p class="sentence">
          {clipped(cause, MAX_CAUSE) || <span class="muted">{error ? "The pod cannot be read." : "…"}</span>}
        </p>
      </div>
      {fix && <FixLink fix={fix} catalog={catalog} />}
    </li>
  );
}

/** Without the right to edit or to read logs, it only opens the object. */
function FixLink({ fix: { label, to, tab }, catalog }: { fix: Fix; catalog: Catalog }) {
  const may = useAccess(to.namespace);
  const resource = catalog.get(to.resource);
  if (!resource || !may("get", resource.group, resource.plural, to.name)) return null;
  const edits = tab === "yaml" || resource.id === "secrets";
  const isAllowed =
    tab === "logs"
      ? may("get", "", "pods/log", to.name)
      : !edits || may("update", resource.group, resource.plural, to.name);
  return (
    <a class="fix" href={linkTo(to, isAllowed ? tab : "")}>
      {isAllowed ? label : `Open the ${resource.kind}`}
    </a>
  );
}
