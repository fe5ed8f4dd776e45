// The servers' diagnosis (control/health), and the findings that `caravel doctor` adds to it. Pure.

export interface Reference {
  /** As kubectl names it. */
  resource: string;
  kind: string;
  namespace?: string;
  name: string;
}

export interface Fix {
  action: "describe" | "edit" | "logs" | "explain" | "follow";
  to: Reference;
}

export interface Finding {
  severity: "problem" | "warning";
  about: Reference;
  reason: string;
  /** How much is affected: `0 of 3 ready`. */
  extent: string;
  cause: string;
  fix: Fix;
}

/** The query for a `Report`. A server of an earlier release ignores `report`, and the selector keeps it from sending pods. */
export const PROBLEMS = { report: "problems", fieldSelector: "spec.nodeName=caravel.io/none" };

export interface Report {
  findings: Finding[];
  omitted: number;
  objects: number;
  kinds: number;
  inProgress: number;
  forbidden: string[];
  incomplete: string[];
}

export interface DoctorFinding {
  severity: "problem" | "warning" | "notice";
  code: string;
  subject: string;
  message: string;
  remedy: string;
}

/** The kinds that doctor's codes are about, where the report can have the same finding. */
const KINDS: Record<string, string> = {
  "node-not-ready": "Node",
  "node-pressure": "Node",
  "api-unavailable": "APIService",
  "site-certificate": "Secret",
};

/** Doctor's problems, without those that `findings` has. */
export function furtherProblems(doctor: DoctorFinding[], findings: Finding[]): DoctorFinding[] {
  const listed = new Set(
    findings.map(({ about }) => `${about.kind} ${[about.namespace, about.name].filter(Boolean).join("/")}`),
  );
  return doctor.filter((it) => it.severity !== "notice" && !listed.has(`${KINDS[it.code]} ${it.subject}`));
}

/** For a report without findings. */
export function verdictOf({ incomplete, inProgress }: Pick<Report, "incomplete" | "inProgress">): string {
  if (incomplete.length > 0) return "Incomplete";
  return inProgress > 0 ? "In progress" : "All clear";
}
