// The findings of `caravel doctor` about servers and nodes.

import type { DoctorFinding } from "../overview/finding";
import { Badge } from "../widgets/Badge";
import { Prose } from "../widgets/Prose";
import { Section } from "../widgets/Section";

const SHOWN = 50;

export function Doctor({ findings }: { findings: DoctorFinding[] }) {
  if (findings.length === 0) return null;
  return (
    <Section
      title="Doctor"
      note={findings.length > SHOWN && `the first ${SHOWN} of ${findings.length}; run caravel doctor for all`}
    >
      <ul class="findings">
        {findings.slice(0, SHOWN).map((it) => (
          <DoctorRow key={it.message} finding={it} />
        ))}
      </ul>
    </Section>
  );
}

export function DoctorRow({ finding: { severity, message, remedy } }: { finding: DoctorFinding }) {
  return (
    <li>
      <Badge text={severity} tone={severity === "problem" ? "bad" : "warn"} />
      <div>
        <Prose text={message} />
        <p class="muted">
          <Prose text={remedy} />
        </p>
      </div>
    </li>
  );
}
