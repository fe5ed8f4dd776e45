// What a node's failure would cost, or has stranded: the report that `caravel doctor --what-if` prints.

import { useState } from "preact/hooks";
import { useRequest } from "../api/poll";
import { NODES, pathOf } from "../api/resources";
import { printable } from "../format";
import type { Reference } from "../overview/finding";
import { objectLink } from "../state/route";
import { Badge } from "../widgets/Badge";
import { Problem } from "../widgets/Problem";
import { Prose } from "../widgets/Prose";
import { Section } from "../widgets/Section";

const FIRST = 8;
const TONES = { problem: "bad", warning: "warn" } as const;

interface Impact {
  outcome: string;
  severity: keyof typeof TONES | null;
  about: Reference;
  detail: string;
  remedy: string;
}

interface Report {
  machines: { isDown: boolean; summary: string; impacts: Impact[]; omitted: number }[];
  incomplete: string[];
}

export function Failure({ node }: { node: string }) {
  // A server of an earlier release ignores `report`, and the selector keeps it from sending nodes instead.
  const query = { report: "failure", machine: node, labelSelector: "caravel.io/none" };
  const { data, error } = useRequest<Partial<Report>>(pathOf(NODES), 15, query);
  const [showsAll, setShowsAll] = useState(false);
  if (error?.status === 403 || (data && !data.machines)) return null;
  const { isDown, summary, impacts = [], omitted = 0 } = data?.machines?.[0] ?? {};
  const shown = showsAll ? impacts : impacts.slice(0, FIRST);
  return (
    <Section
      title={isDown ? "If this node stays down" : "If this node dies"}
      note={data || error ? summary : "Checking…"}
    >
      <Problem error={error} />
      <ul class="attention">
        {shown.map((it) => (
          <Row key={JSON.stringify(it.about)} impact={it} />
        ))}
      </ul>
      {shown.length < impacts.length && (
        <p>
          <button onClick={() => setShowsAll(true)}>Show {impacts.length - shown.length} more</button>
        </p>
      )}
      {showsAll && omitted > 0 && <p class="muted">{omitted} more are not shown.</p>}
      {!!data?.incomplete?.length && (
        <p class="muted">Not everything was checked: {printable(data.incomplete.join("; "))}.</p>
      )}
    </Section>
  );
}

function Row({ impact: { outcome, severity, about, detail, remedy } }: { impact: Impact }) {
  const name = printable(about.name);
  return (
    <li>
      <Badge text={outcome} tone={severity ? TONES[severity] : "good"} />
      <div>
        <p>
          <span class="muted">{about.kind}</span>{" "}
          {about.resource ? <a href={objectLink(about.resource, { metadata: about })}>{name}</a> : name}
          {about.namespace && <span class="muted"> in {about.namespace}</span>}
        </p>
        <p>{printable(detail)}</p>
        {remedy && (
          <p class="muted">
            → <Prose text={remedy} />
          </p>
        )}
      </div>
    </li>
  );
}
