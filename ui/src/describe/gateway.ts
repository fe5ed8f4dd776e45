// Gateways and their routes. Pure.

import type { Condition } from "kubernetes-types/meta/v1";
import type { KubeObject } from "../api/resources";
import { type Block, code, link, linkTo, others, type Reference, tree, type Value, words } from "./model";

const GROUP = "gateway.networking.k8s.io";

type Target = Partial<Reference> & { port?: number; weight?: number; sectionName?: string; filters?: unknown };

interface GatewaySpec {
  gatewayClassName?: string;
  listeners?: {
    name: string;
    hostname?: string;
    port: number;
    protocol: string;
    tls?: { mode?: string; certificateRefs?: Target[] };
    allowedRoutes?: { namespaces?: { from?: string; selector?: unknown }; kinds?: { kind: string }[] };
  }[];
}

interface GatewayStatus {
  addresses?: { value: string }[];
  listeners?: { name: string; attachedRoutes: number; conditions?: Condition[] }[];
}

interface Match {
  path?: { type: string; value: string };
}

interface RouteSpec {
  hostnames?: string[];
  parentRefs?: Target[];
  rules?: { matches?: Match[]; backendRefs?: Target[] }[];
}

/** The conditions that report a fault, or one badge if none does. */
function health(conditions: Condition[] = []): Value {
  const isFault = ({ type, status }: Condition) =>
    /^(Conflicted|OverlappingTLSConfig|PartiallyInvalid)$/.test(type) ? status === "True" : status !== "True";
  const faults = conditions.filter(isFault).map((it) => words({ badge: it.reason, tone: "bad" }, it.message));
  if (faults.length > 0) return faults;
  return conditions.length > 0 ? { badge: "Accepted", tone: "good" } : { badge: "Pending" };
}

export function gateway(object: KubeObject): Block[] {
  const { gatewayClassName, listeners = [], ...rest } = object.spec as GatewaySpec;
  const status = object.status as GatewayStatus | undefined;
  const rows = listeners.map(({ name, hostname = "*", port, protocol, tls, allowedRoutes: allowed }) => {
    const own = status?.listeners?.find((it) => it.name === name);
    return [
      name,
      `${port}/${protocol}`,
      hostname,
      [tls?.mode, tls?.certificateRefs?.map((it) => linkTo({ kind: "Secret", ...it }))],
      [allowed?.namespaces?.from, tree(allowed?.namespaces?.selector), allowed?.kinds?.map((it) => it.kind)],
      own?.attachedRoutes,
      health(own?.conditions),
    ];
  });
  return [
    { title: "Listeners", columns: ["Name", "Port", "Hostname", "TLS", "Routes from", "Routes", "Status"], rows },
    {
      title: "Spec",
      facts: [
        ["Gateway class", link("GatewayClass", gatewayClassName, { group: GROUP })],
        ["Assigned addresses", status?.addresses?.map((it) => it.value)],
        ...others(rest),
      ],
    },
  ];
}

export function route(object: KubeObject): Block[] {
  const { hostnames, parentRefs = [], rules = [], ...rest } = object.spec as RouteSpec;
  const { parents = [] } = (object.status ?? {}) as { parents?: { parentRef: Target; conditions?: Condition[] }[] };
  const idOf = ({ namespace = object.metadata?.namespace, name, sectionName, port }: Target) =>
    [namespace, name, sectionName, port].join("/");
  const more = (fields: object): Value => (others(fields).length > 0 ? { facts: others(fields) } : undefined);
  const match = ({ path, ...fields }: Match) => [words(path?.type, code(path?.value)), more(fields)];
  const backend = (to: Target, _: number, all: Target[]) => [
    words(
      linkTo({ kind: "Service", ...to }),
      to.port && `port ${to.port}`,
      all.length > 1 ? `weight ${to.weight ?? 1}` : "",
    ),
    tree(to.filters),
  ];
  return [
    {
      title: "Rules",
      columns: ["Matches", "Backends", "Filters and settings"],
      rows: rules.map(({ matches, backendRefs, ...fields }) => [
        matches?.map(match) ?? "everything",
        backendRefs?.map(backend),
        more(fields),
      ]),
    },
    {
      title: "Parents",
      columns: ["Parent", "Listener", "Status"],
      rows: parentRefs.map((to) => [
        linkTo({ group: GROUP, kind: "Gateway", ...to }),
        to.sectionName ?? to.port ?? "all",
        health(parents.find((it) => idOf(it.parentRef) === idOf(to))?.conditions),
      ]),
    },
    { title: "Spec", facts: [["Hostnames", hostnames], ...others(rest)] },
  ];
}
