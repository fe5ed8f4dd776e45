// A log search on the nodes (docs/workloads/logs.md): its request, and its results as lines and warnings. Pure.

import type { Query } from "../api/client";
import { printable } from "../format";
import type { LogLine } from "./lines";

export const RANGES: Record<string, number> = {
  "Last 15 minutes": 900,
  "Last hour": 3600,
  "Last 24 hours": 86_400,
  "All that is kept": 0,
};
export const CUSTOM = "Between…";

const WORKLOADS = /^((deployments|statefulsets|daemonsets|replicasets)\.apps|(cron)?jobs\.batch)$/;

export interface Search {
  namespace: string;
  /** Empty, a pod's name, KIND/NAME, or a label selector. */
  target: string;
  text: string;
  isRegex: boolean;
  matchesCase: boolean;
  /** A key of RANGES, or CUSTOM. */
  range: string;
  /** For CUSTOM, in local time as `datetime-local` has it. */
  from: string;
  to: string;
}

export interface Results {
  lines: {
    time: string;
    node: string;
    pod: string;
    podDeleted: boolean;
    container: string;
    restart: number;
    stream: string;
    text: string;
  }[];
  truncated?: { limit: "lines" | "responseSize" | "time" | "scannedBytes"; until: string };
  failedNodes: { node: string; reason: string }[];
  scannedBytes: number;
}

/** The target that finds an object's pods, deleted ones too. */
export function targetOf(resource: string, name: string, labelSelector = ""): string {
  if (resource === "pods") return name;
  return WORKLOADS.test(resource) ? `${resource.replace(/s\..*/, "")}/${name}` : labelSelector;
}

const instant = (local: string) => (local ? new Date(local).toISOString() : undefined);

export function requestOf(search: Search, now: number): { path: string; query: Query } {
  const target = search.target.trim().replace(/^(pods?|po)\//, "");
  const isSelector = /[=!(,]/.test(target);
  const isWorkload = !isSelector && target.includes("/");
  const pod = isSelector || isWorkload || !target ? "-" : target;
  const seconds = RANGES[search.range];
  const isCustom = search.range === CUSTOM;
  const recent = seconds ? new Date(now - 1000 * seconds).toISOString() : undefined;
  return {
    path: `/api/v1/namespaces/${encodeURIComponent(search.namespace)}/pods/${encodeURIComponent(pod)}/log`,
    query: {
      report: "search",
      workload: isWorkload ? target : undefined,
      labelSelector: isSelector ? target : undefined,
      [search.isRegex ? "regex" : "text"]: search.text,
      ignoreCase: String(!search.matchesCase),
      sinceTime: isCustom ? instant(search.from) : recent,
      untilTime: isCustom ? instant(search.to) : undefined,
    },
  };
}

export function linesOf({ lines }: Results): LogLine[] {
  const hasContainers = new Set(lines.map((it) => it.container)).size > 1;
  return lines.map((it) => ({
    time: it.time,
    source: printable(`${it.pod}${hasContainers ? `/${it.container}` : ""}${it.podDeleted ? " (deleted)" : ""}`),
    details: printable(`Container ${it.container}, restart ${it.restart}, ${it.stream}, on ${it.node}`),
    text: printable(it.text.replace(/\r$/, "").replaceAll("\n", "\ufffd")),
  }));
}

const CAUSES = {
  lines: "Only the newest matches are shown.",
  responseSize: "The search was cut short: its results reached 4 MiB.",
  time: "The search was cut short: a node reached its time limit.",
  scannedBytes: "The search was cut short: a node has read as much as one search may.",
};

export function warningsOf({ truncated, failedNodes }: Results): string[] {
  return [
    ...(truncated
      ? [`${CAUSES[truncated.limit]} Lines up to ${new Date(truncated.until).toLocaleString()} may be missing.`]
      : []),
    ...failedNodes.map(({ node, reason }) => printable(`The logs on ${node} are missing: ${reason}.`)),
  ];
}
