// From a Service's port to its endpoints, and what is wrong on the way. Pure.

import type { Service, ServicePort } from "kubernetes-types/core/v1";
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import { memoized } from "../state/memo";
import type { Backend } from "./routes";

export const SERVICE_LABEL = "kubernetes.io/service-name";
const SCALE_TO_ZERO = "caravel.io/scale-to-zero";

export interface Endpoint {
  address: string;
  port?: number;
  pod?: string;
  node?: string;
  isReady: boolean;
}

export interface Resolved {
  port?: ServicePort;
  endpoints: Endpoint[];
  /** `at` is the hop that has it. */
  problem?: { at: "service" | "pods"; reason: string; message: string };
  /** Why it needs no endpoints. */
  note?: string;
}

// A Service can have 20,000 ports and an Ingress 10,000 paths, so nothing is scanned for each rule.
const portsOf = memoized(({ spec }: Service) => {
  const ports = new Map<Backend["port"], ServicePort>();
  for (const port of spec?.ports ?? []) {
    if (port.name) ports.set(port.name, port);
    if (!ports.has(port.port) || (port.protocol ?? "TCP") === "TCP") ports.set(port.port, port);
  }
  return ports;
});
const targetsOf = memoized(({ ports }: EndpointSlice) => new Map(ports?.map((it) => [it.name ?? "", it.port])));
const selectorOf = memoized(({ spec }: Service) =>
  Object.entries(spec?.selector ?? {})
    .map((it) => it.join("="))
    .join(", "),
);

/** By its name or its number. Of two with one number, the TCP port. */
export const portOf = (service: Service | undefined, port: Backend["port"]): ServicePort | undefined =>
  service && portsOf(service).get(port);

/** `slices` are the Service's. */
export function resolve(backend: Backend, service: Service | undefined, slices: EndpointSlice[]): Resolved {
  const name = `Service ${backend.service}`;
  if (!service)
    return { endpoints: [], problem: { at: "service", reason: "ServiceNotFound", message: `${name} does not exist.` } };
  const { ports = [], type, externalName } = service.spec ?? {};
  if (type === "ExternalName")
    return {
      endpoints: [],
      note: `None: it is an alias of ${externalName}. An Ingress needs its class to allow that.`,
    };
  const port = portOf(service, backend.port);
  if (!port && (backend.port !== undefined || ports.length > 0)) {
    const offered = ports.slice(0, 8).map((it) => (it.name ? `${it.port} (${it.name})` : it.port));
    const message = `${name} has no port ${backend.port ?? "in this rule"}. It has ${offered.join(", ") || "none"}.`;
    return { endpoints: [], problem: { at: "service", reason: "PortNotFound", message } };
  }
  const endpoints = endpointsOf(slices, port);
  if (endpoints.some((it) => it.isReady && (it.port || !port))) return { port, endpoints };
  if (slices.some((it) => it.metadata?.annotations?.[SCALE_TO_ZERO] === "asleep"))
    return { port, endpoints, note: "Scaled to zero. A request through the proxy starts a pod." };
  const labels = selectorOf(service);
  const failed = (reason: string, message: string): Resolved => ({
    port,
    endpoints,
    problem: { at: "pods", reason, message },
  });
  if (endpoints.length === 0)
    return failed(
      "NoEndpoints",
      labels.length > 0
        ? `${name} selects no running pod with ${labels}.`
        : `${name} has no selector and no endpoints.`,
    );
  if (port && endpoints.every((it) => !it.port))
    return failed("PortNotFound", `No pod of ${name} has a port named ${port.targetPort}.`);
  return failed("NoReadyEndpoints", `No pod of ${name} is ready.`);
}

function endpointsOf(slices: EndpointSlice[], port: ServicePort | undefined): Endpoint[] {
  // With two IP families, or while it moves between slices, a pod is listed twice.
  const endpoints = new Map<string, Endpoint>();
  for (const slice of slices.toSorted((a, b) => a.addressType.localeCompare(b.addressType))) {
    const target = targetsOf(slice).get(port?.name ?? "");
    for (const {
      addresses: [address = ""],
      conditions,
      nodeName: node,
      targetRef,
    } of slice.endpoints ?? []) {
      const pod = targetRef?.kind === "Pod" ? targetRef.name : undefined;
      if (!endpoints.has(pod ?? address))
        endpoints.set(pod ?? address, { address, port: target, pod, node, isReady: conditions?.ready !== false });
    }
  }
  return [...endpoints.values()];
}
