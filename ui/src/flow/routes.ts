// The rules of Ingresses, HTTPRoutes and GRPCRoutes in one form. Pure.

import type { Condition } from "kubernetes-types/meta/v1";
import type { Ingress, IngressBackend } from "kubernetes-types/networking/v1";
import type { KubeObject } from "../api/resources";
import type { Finding } from "../overview/finding";

export const ROUTE_KINDS = {
  Ingress: "ingresses.networking.k8s.io",
  HTTPRoute: "httproutes.gateway.networking.k8s.io",
  GRPCRoute: "grpcroutes.gateway.networking.k8s.io",
} as const;
export type RouteKind = keyof typeof ROUTE_KINDS;

export interface Backend {
  namespace: string;
  service: string;
  /** A number or name of the Service's port. */
  port?: number | string;
}

export interface Rule {
  /** `*` for any. */
  hosts: string[];
  match: string;
  /** Of the rule's requests, if it has several backends. */
  share?: number;
  backend: Backend;
}

export interface Route {
  kind: RouteKind;
  namespace: string;
  name: string;
  object: KubeObject;
  /** Served by Caravel's proxy. */
  isBuiltIn: boolean;
  /** Why it is not served, or not all of it. */
  problem?: string;
  rules: Rule[];
}

interface GatewayRoute extends KubeObject {
  spec?: {
    hostnames?: string[];
    parentRefs?: { name?: string }[];
    rules?: {
      matches?: {
        path?: { value?: string };
        method?: string | { service?: string; method?: string };
        headers?: unknown[];
        queryParams?: unknown[];
      }[];
      backendRefs?: {
        group?: string;
        kind?: string;
        name?: string;
        namespace?: string;
        port?: number;
        weight?: number;
      }[];
    }[];
  };
  status?: { parents?: { controllerName?: string; conditions?: Condition[] }[] };
}
type Match = NonNullable<NonNullable<NonNullable<GatewayRoute["spec"]>["rules"]>[number]["matches"]>[number];

/** The status with which a route's condition says that some of it is not served. */
const UNMET: Record<string, string> = {
  Accepted: "False",
  ResolvedRefs: "False",
  PartiallyInvalid: "True",
  "caravel.io/HostConflict": "True",
};

/** A CRD may lack its schema, and then a field can hold anything. */
const objects = <T>(value: T[] | undefined): T[] =>
  Array.isArray(value) ? value.filter((it) => it && typeof it === "object") : [];
const text = (value: unknown): string => (typeof value === "string" ? value : "");

export function routeOf(kind: RouteKind, object: KubeObject): Route {
  const { namespace = "", name = "" } = object.metadata ?? {};
  const parts =
    kind === "Ingress" ? ofIngress(object as Ingress, namespace) : ofGatewayRoute(object as GatewayRoute, namespace);
  return { kind, namespace, name, object, ...parts };
}

/** What the servers found wrong with an Ingress itself. A failing backend is shown at its own hop. */
export function findingOf({ kind, namespace, name }: Route, findings: Finding[] = []): Finding | undefined {
  const isAbout = ({ about }: Finding) => about.kind === kind && about.namespace === namespace && about.name === name;
  return findings.find((it) => isAbout(it) && it.fix.action !== "follow");
}

type Parts = Pick<Route, "isBuiltIn" | "problem" | "rules">;

function ofIngress({ metadata, spec, status }: Ingress, namespace: string): Parts {
  const rule = (host: string | undefined, match: string, { service }: IngressBackend = {}): Rule[] => {
    const port = service?.port?.name || service?.port?.number;
    return service ? [{ hosts: [host || "*"], match, backend: { namespace, service: service.name, port } }] : [];
  };
  const rules = (spec?.rules ?? []).flatMap(({ host, http }) =>
    (http?.paths ?? []).flatMap((it) => rule(host, it.path || "/", it.backend)),
  );
  const className = spec?.ingressClassName ?? metadata?.annotations?.["kubernetes.io/ingress.class"];
  const isBuiltIn =
    !!className && ["caravel", metadata?.annotations?.["caravel.io/ingress-class-alias"]].includes(className);
  const why = isBuiltIn
    ? "no node serves Ingresses"
    : className
      ? `no controller serves the class ${className}`
      : "it has no class";
  return {
    isBuiltIn,
    problem: status?.loadBalancer?.ingress?.length ? undefined : `It has no address: ${why}.`,
    rules: [...rules, ...rule(undefined, "default backend", spec?.defaultBackend)],
  };
}

function matchText({ path, method, headers, queryParams }: Match): string {
  const target =
    method && typeof method === "object"
      ? `/${text(method.service) || "*"}/${text(method.method) || "*"}`
      : `${text(method)} ${text(path?.value) || "/"}`;
  const conditions = [objects(headers).length > 0 && "headers", objects(queryParams).length > 0 && "query"].filter(
    Boolean,
  );
  return target.trim() + (conditions.length > 0 ? ` with ${conditions.join(" and ")}` : "");
}

function ofGatewayRoute({ spec, status }: GatewayRoute, namespace: string): Parts {
  const hostnames = Array.isArray(spec?.hostnames) ? spec.hostnames.map(text) : [];
  const rules = objects(spec?.rules).flatMap(({ matches, backendRefs }) => {
    const references = objects(backendRefs).filter((it) => it.weight !== 0);
    const total = references.reduce((sum, it) => sum + Number(it.weight ?? 1), 0);
    const services = references.filter((it) => !it.group && (it.kind ?? "Service") === "Service" && text(it.name));
    return services.map((it) => ({
      hosts: hostnames.length > 0 ? hostnames : ["*"],
      match: objects(matches).map(matchText).join(", ") || "/",
      share: references.length > 1 ? Number(it.weight ?? 1) / total : undefined,
      backend: {
        namespace: text(it.namespace) || namespace,
        service: text(it.name),
        port: Number(it.port) || undefined,
      },
    }));
  });
  const parents = objects(status?.parents);
  const failed = parents
    .flatMap((it) => objects(it.conditions))
    .find(
      // A missing backend is shown at its own hop.
      (it) => !!it.status && it.status === UNMET[it.type] && it.reason !== "BackendNotFound",
    );
  const unattached = parents.length === 0 ? "No Gateway has accepted it: check its parentRefs." : undefined;
  return {
    isBuiltIn: parents.some((it) => it.controllerName === "caravel.io/gateway"),
    problem: failed ? `${text(failed.reason)}: ${text(failed.message)}` : unattached,
    rules,
  };
}
