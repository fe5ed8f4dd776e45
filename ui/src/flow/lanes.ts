// What the picture draws: a lane for each port of a Service, with the rules that lead to it and its pods by node. Pure.

import type { Pod, Service } from "kubernetes-types/core/v1";
import type { NetworkPolicy } from "kubernetes-types/networking/v1";
import type { Row } from "../api/live";
import { type Endpoint, portOf, type Resolved } from "./backend";
import { type Peer, SEVERITY, type Verdict, verdictOf } from "./policy";
import type { Backend, Route, Rule } from "./routes";

export interface Lane {
  key: string;
  backend: Backend;
  entries: { route: Route; rules: Rule[] }[];
}

/** A rule's port by its number, so that rules that name it in different ways share a lane. */
export function lanesOf(
  routes: Route[],
  services: Service[],
  keep: (rule: Rule, route: Route) => boolean,
  bare: Service[] = [],
): Lane[] {
  const byName = new Map(services.map((it) => [`${it.metadata?.namespace}/${it.metadata?.name}`, it]));
  const lanes = new Map<string, Lane>();
  const laneOf = ({ namespace, service, port: named }: Backend): Lane => {
    const port = portOf(byName.get(`${namespace}/${service}`), named)?.port ?? named;
    const key = `${namespace}/${service}:${port}`;
    const lane = lanes.get(key) ?? { key, backend: { namespace, service, port }, entries: [] };
    lanes.set(key, lane);
    return lane;
  };
  for (const route of routes) {
    for (const rule of route.rules.filter((it) => keep(it, route))) {
      const { entries } = laneOf(rule.backend);
      if (entries.at(-1)?.route !== route) entries.push({ route, rules: [] });
      entries.at(-1)?.rules.push(rule);
    }
  }
  for (const { metadata: { namespace = "", name: service = "" } = {}, spec } of bare) {
    for (const port of spec?.ports?.length ? spec.ports : [undefined]) laneOf({ namespace, service, port: port?.port });
  }
  return [...lanes.values()];
}

/** Each word must be part of a name, host or path. A host, or a URL, also finds the wildcards that cover it. */
export function matchesFilter(filter: string, { hosts, match, backend }: Rule, route: Route): boolean {
  const text = [...hosts.map((host) => host + match), route.name, backend.service].join(" ").toLowerCase();
  const isServed = (word: string) => {
    const [, host, path] = /^(?:https?:\/\/)?([^/:]+\.[^/:]+)(?::\d+)?(\/.*)?$/.exec(word) ?? [];
    const covers = (it: string) => it === host || (it.startsWith("*") && !!host?.endsWith(it.slice(1)));
    return (
      hosts.some(covers) &&
      (!path ||
        !match.startsWith("/") ||
        match.split(", ").some((it) => path.startsWith(it.toLowerCase().split(" ")[0] ?? "")))
    );
  };
  return filter
    .toLowerCase()
    .split(/\s+/)
    .every((word) => text.includes(word) || isServed(word));
}

export interface Hop extends Endpoint {
  /** As in the table of pods. */
  status: string;
  verdict?: Verdict;
}

export interface Observed {
  namespace: string;
  namespaceLabels?: Record<string, string>;
  resolved: Resolved;
  /** The table rows of the pods that the Service selects. */
  rows: Row[];
  /** Some of them whole. A pod has the ports of another with the same controller. */
  samples: Pod[];
  /** Undefined if they are not known. */
  policies?: NetworkPolicy[];
  client?: Peer;
}

const siblings = ({ metadata }: Pick<Pod, "metadata">) =>
  metadata?.ownerReferences?.find((it) => it.controller)?.uid ?? metadata?.uid;
const portsOf = ({ spec }: Pod) =>
  [...(spec?.containers ?? []), ...(spec?.initContainers ?? [])].flatMap((it) => it.ports ?? []);
const trouble = ({ isReady, verdict }: Hop) =>
  (isReady ? 0 : 4) + Math.max(0, SEVERITY.indexOf(verdict?.state ?? "open") - 1);

/** The endpoints, and the selected pods that are none yet. Those in trouble come first. */
export function hopsOf({ namespace, namespaceLabels, resolved, rows, samples, policies, client }: Observed): Hop[] {
  const pods = new Map(rows.map((it) => [it.object.metadata?.name, it]));
  const specs = new Map(samples.map((it) => [siblings(it), it]));
  const verdicts = new Map<string, Verdict>();
  const needsAddress = !!client?.name;
  const hops = resolved.endpoints.map((endpoint): Hop => {
    const row = pods.get(endpoint.pod);
    pods.delete(endpoint.pod);
    const status = typeof row?.cells[2] === "string" ? row.cells[2] : "Running";
    const hop = { ...endpoint, status: status !== "Running" ? status : endpoint.isReady ? "Ready" : "NotReady" };
    if (!policies || !(row || needsAddress)) return hop;
    const [labels, owner] = [row?.object.metadata?.labels ?? {}, row && siblings(row.object)];
    const sample = row && specs.get(owner);
    // Replicas share a verdict, unless the client's egress rules can tell their addresses apart.
    const key = JSON.stringify([labels, owner, endpoint.port, needsAddress && endpoint.address]);
    const known = {
      namespace,
      namespaceLabels,
      labels,
      name: endpoint.pod,
      isUnknown: !row,
      protocol: resolved.port?.protocol ?? "TCP",
    };
    const spec = { containerPorts: sample && portsOf(sample), isHostNetwork: sample?.spec?.hostNetwork };
    const verdict = verdicts.get(key) ?? verdictOf(policies, client, { ...endpoint, ...known, ...spec });
    verdicts.set(key, verdict);
    return { ...hop, verdict };
  });
  for (const [pod, { cells }] of resolved.problem?.at === "service" ? [] : pods) {
    const [status, node] = [cells[2], cells[6]].map((it) =>
      typeof it === "string" && it !== "<none>" ? it : undefined,
    );
    hops.push({ address: "", pod, node, isReady: false, status: status ?? "" });
  }
  return hops.sort((a, b) => trouble(b) - trouble(a) || ((a.pod ?? a.address) < (b.pod ?? b.address) ? -1 : 1));
}

/** The pods' declared ports, if the target port is none of them. Declaring is optional, so this is only a hint. */
export function otherPorts({ port, endpoints }: Resolved, samples: Pod[]): number[] {
  const declared = new Set(samples.flatMap(portsOf).map((it) => it.containerPort));
  return port && endpoints.length > 0 && endpoints.every((it) => it.port && !declared.has(it.port))
    ? [...declared].slice(0, 8)
    : [];
}

export interface Rate {
  labels: Record<string, string | undefined>;
  perSecond: number;
}

export interface Traffic {
  total: number;
  clientErrors: number;
  serverErrors: number;
}

/** The proxy counts by route and Service, not by rule or port. */
export function trafficOf(rates: Rate[], service: string, route: Route): Traffic {
  const own = rates.filter(
    ({ labels }) => labels.service === service && labels[route.kind.toLowerCase()] === route.name,
  );
  const sum = (code?: string) =>
    own.reduce((total, it) => total + (!code || it.labels.code === code ? it.perSecond : 0), 0);
  return { total: sum(), clientErrors: sum("4xx"), serverErrors: sum("5xx") };
}
