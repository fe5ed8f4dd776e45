// The findings of `caravel doctor`.

import { useRequest } from "../api/poll";
import { Badge } from "../widgets/Badge";
import { Problem } from "../widgets/Problem";
import { Prose } from "../widgets/Prose";
import { Section } from "../widgets/Section";

const SHOWN = 50;

interface Finding {
  severity: "problem" | "notice";
  message: string;
  remedy: string;
}

export function Doctor() {
  const { data, error } = useRequest<{ findings: Finding[] }>("/caravel/doctor", 30);
  const findings = data?.findings ?? [];
  return (
    <Section
      title="Doctor"
      note={findings.length > SHOWN && `the first ${SHOWN} of ${findings.length}; run caravel doctor for all`}
    >
      <Problem error={error} />
      {!error && findings.length === 0 && <p class="empty">{data ? "Nothing is wrong." : "Checking…"}</p>}
      <ul class="findings">
        {findings.slice(0, SHOWN).map((it) => (
          <li key={it.message}>
            <Badge text={it.severity} tone={it.severity === "problem" ? "bad" : "warn"} />
            <div>
              <Prose text={it.message} />
              <p class="muted">
                <Prose text={it.remedy} />
              </p>
            </div>
          </li>
        ))}
      </ul>
    </Section>
  );
}
