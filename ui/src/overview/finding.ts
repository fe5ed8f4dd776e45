// Something that is broken, as the overview lists it. Pure.

import type { KubeObject } from "../api/resources";

export interface Reference {
  /** As kubectl names it. */
  resource: string;
  kind: string;
  namespace?: string;
  name: string;
}

export interface Finding {
  tone: "bad" | "warn";
  /** Without a resource, it has no page. */
  about: Reference;
  reason: string;
  /** How much is affected: `0 of 3 available`. */
  extent?: string;
  cause: string;
  fix?: Fix;
  /** A pod that shows the cause. It is fetched only if the row is shown. */
  pod?: { name: string; status: string };
}

export interface Fix {
  label: string;
  to: Reference;
  tab?: string;
}

/** What starts takes a moment, and is not broken meanwhile. */
export const GRACE_MS = 60_000;

export const keyOf = ({ kind, namespace = "", name }: Reference): string => `${namespace}/${kind}/${name}`;

export const referenceTo = (resource: string, kind: string, { metadata }: KubeObject): Reference => ({
  resource,
  kind,
  namespace: metadata?.namespace,
  name: metadata?.name ?? "",
});

export const since = (time: string | undefined, now: number): number => now - Date.parse(time ?? "");

/** Failures before warnings, and nodes first, since they explain the rest. Otherwise by name, so that rows stay in place. */
export function ranked(findings: Finding[]): Finding[] {
  const rank = (it: Finding) =>
    `${Number(it.tone === "warn")}${Number(!!it.about.namespace)}${it.about.namespace} ${it.about.name} ${it.about.kind}`;
  const keyed = findings.map((finding) => ({ finding, key: rank(finding) }));
  return keyed.sort((a, b) => (a.key < b.key ? -1 : Number(a.key > b.key))).map((it) => it.finding);
}
