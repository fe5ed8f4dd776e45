// What is broken: a row for each finding, with its cause and a link to the fix.

import { useState } from "preact/hooks";
import { useAccess } from "../api/access";
import { ApiError, request } from "../api/client";
import { type Polled, usePolled } from "../api/poll";
import { type Catalog, pathOf, PODS } from "../api/resources";
import { clipped, count, printable } from "../format";
import { DoctorRow } from "../panels/Doctor";
import { objectLink } from "../state/route";
import { Badge } from "../widgets/Badge";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";
import {
  type DoctorFinding,
  type Finding,
  type Fix,
  furtherProblems,
  PROBLEMS,
  type Reference,
  type Report,
  verdictOf,
} from "./finding";

const FIRST = 15;
const MOST = 500;
const FIXES: Partial<Record<Fix["action"], { label: string; tab?: string }>> = {
  edit: { label: "Edit the YAML", tab: "yaml" },
  logs: { label: "Read the logs", tab: "logs" },
  explain: { label: "See why" },
  follow: { label: "Follow the request" },
};

const linkTo = (to: Reference, tab?: string) => objectLink(to.resource, { metadata: to }, tab);

async function diagnose(namespace: string, signal: AbortSignal): Promise<Report> {
  const report = await request<Report | { items: unknown }>(pathOf(PODS, namespace), { query: PROBLEMS, signal });
  if ("findings" in report) return report;
  throw new ApiError(404, "Problems are listed once all servers are upgraded.");
}

interface Props {
  catalog: Catalog;
  namespace: string;
  /** Unset if the page does not show doctor's findings. */
  doctor?: Polled<{ findings: DoctorFinding[] }>;
}

export function Findings({ catalog, namespace, doctor }: Props) {
  const { data: report, error: failure } = usePolled(namespace, 5, (signal) => diagnose(namespace, signal));
  const [limit, setLimit] = useState(FIRST);
  const { findings = [], omitted = 0, forbidden = [], incomplete = [] } = report ?? {};
  const rows = [
    ...furtherProblems(doctor?.data?.findings ?? [], findings).map((it) => <DoctorRow key={it.message} finding={it} />),
    ...findings.map((it) => <Row key={linkTo(it.about)} finding={it} catalog={catalog} showsNamespace={!namespace} />),
  ];
  const total = rows.length + omitted;
  const shown = rows.slice(0, limit);
  const more = Math.min(rows.length, MOST) - shown.length;
  const error = failure ?? doctor?.error;
  const isLoading = !error && (!report || (doctor && !doctor.data));
  const verdict = report && total === 0 && !isLoading && !error && verdictOf(report);
  return (
    <Section title="Needs attention" note={isLoading ? "Checking…" : total > 0 && count(total, "problem")}>
      <Problem error={error} />
      {verdict && (
        <p>
          <Badge text={verdict} tone={verdict === "All clear" ? "good" : "warn"} /> No problem was found in{" "}
          {count(report.objects, "object")} of {count(report.kinds, "kind")}.
          {report.inProgress > 0 && ` Still starting or stopping: ${count(report.inProgress, "workload")}.`}
        </p>
      )}
      <ul class="attention">{shown}</ul>
      {total > shown.length && (
        <p class="muted">
          {more > 0 ? (
            <button onClick={() => setLimit(MOST)}>Show {more} more</button>
          ) : (
            `${(total - shown.length).toLocaleString("en")} more are not shown.${namespace ? "" : " Choose a namespace to see them."}`
          )}
        </p>
      )}
      {incomplete.length > 0 && <p class="muted">Not everything was checked: {printable(incomplete.join("; "))}.</p>}
      {forbidden.length > 0 && <p class="muted">Not checked, since you may not list them: {forbidden.join(", ")}.</p>}
    </Section>
  );
}

function Row({ finding, catalog, showsNamespace }: { finding: Finding; catalog: Catalog; showsNamespace: boolean }) {
  const { severity, about, reason, extent, cause, fix } = finding;
  return (
    <li>
      <Badge text={clipped(reason, 28)} tone={severity === "problem" ? "bad" : "warn"} />
      <div>
        <p>
          <span class="muted">{about.kind}</span> <a href={linkTo(about)}>{clipped(about.name, 253)}</a>
          <span class="muted">
            {showsNamespace && about.namespace && ` in ${about.namespace}`}
            {extent && ` · ${extent}`}
          </span>
        </p>
        <p class="sentence">{printable(cause)}</p>
      </div>
      <FixLink fix={fix} catalog={catalog} />
    </li>
  );
}

/** Without the right to edit or to read logs, it only opens the object. */
function FixLink({ fix: { action, to }, catalog }: { fix: Fix; catalog: Catalog }) {
  const may = useAccess(to.namespace);
  const resource = catalog.get(to.resource);
  if (!resource || !may("get", resource.group, resource.plural, to.name)) return null;
  const isAllowed =
    action === "logs"
      ? may("get", "", "pods/log", to.name)
      : action !== "edit" || may("update", resource.group, resource.plural, to.name);
  const link = isAllowed ? FIXES[action] : undefined;
  return (
    <a class="fix" href={linkTo(to, link?.tab)}>
      {link?.label ?? `Open the ${resource.kind}`}
    </a>
  );
}
