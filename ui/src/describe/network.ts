// Services, their endpoints, Ingresses and NetworkPolicies. Pure.

import type { Endpoints, Service } from "kubernetes-types/core/v1";
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import type * as net from "kubernetes-types/networking/v1";
import { type Block, code, link, linkTo, others, selector, type Value, without, words } from "./model";

export function service({ spec = {}, status }: Service): Block[] {
  const { ports = [], selector: matchLabels, ...rest } = spec;
  return [
    {
      title: "Ports",
      columns: ["Name", "Port", "Target port", "Node port", "App protocol"],
      rows: ports.map((it) => [it.name, `${it.port}/${it.protocol}`, it.targetPort, it.nodePort, it.appProtocol]),
    },
    {
      title: "Spec",
      facts: [
        ["Selector", selector({ matchLabels })],
        ["Load balancer", status?.loadBalancer?.ingress?.map((it) => it.ip ?? it.hostname)],
        ...others(without(rest, "clusterIP")),
      ],
    },
  ];
}

const readiness = (isReady: boolean): Value => (isReady ? { badge: "Ready" } : { badge: "Not ready", tone: "warn" });
const portsOf = (ports?: { port?: number; protocol?: string }[]) => ports?.map((it) => `${it.port}/${it.protocol}`);
const endpointTable = (rows: Value[][]): Block => ({
  title: "Endpoints",
  columns: ["Address", "State", "Target", "Ports", "Node"],
  rows,
  empty: "There are no endpoints, so connections fail.",
});

export const endpointsOf = (slices: EndpointSlice[]): Block =>
  endpointTable(
    slices.flatMap(({ endpoints, ports }) =>
      (endpoints ?? []).map((it) => [
        [it.addresses, it.hostname],
        it.conditions?.terminating ? { badge: "Terminating" } : readiness(it.conditions?.ready !== false),
        linkTo(it.targetRef),
        portsOf(ports),
        words(link("Node", it.nodeName), it.zone),
      ]),
    ),
  );

export const endpointSlice = (slice: EndpointSlice): Block[] => [endpointsOf([slice])];

export const endpoints = ({ subsets = [] }: Endpoints): Block[] => [
  endpointTable(
    subsets.flatMap(({ addresses = [], notReadyAddresses = [], ports }) =>
      [...addresses, ...notReadyAddresses].map((it, index) => [
        it.ip,
        readiness(index < addresses.length),
        linkTo(it.targetRef),
        portsOf(ports),
        link("Node", it.nodeName),
      ]),
    ),
  ),
];

function backend({ service: to, resource }: net.IngressBackend = {}): Value {
  return to ? link("Service", to.name, { text: `${to.name}:${to.port?.number ?? to.port?.name}` }) : linkTo(resource);
}

export function ingress({ spec = {} }: net.Ingress): Block[] {
  const paths = (spec.rules ?? []).flatMap(({ host = "*", http }) =>
    (http?.paths ?? [undefined]).map((it) => [host, code(it?.path), it?.pathType, backend(it?.backend)]),
  );
  return [
    { title: "Rules", columns: ["Host", "Path", "Path type", "Backend"], rows: paths },
    {
      title: "TLS",
      columns: ["Hosts", "Secret"],
      rows: (spec.tls ?? []).map((it) => [it.hosts ?? "*", link("Secret", it.secretName)]),
    },
    {
      title: "Spec",
      facts: [
        ["Ingress class", link("IngressClass", spec.ingressClassName, { group: "networking.k8s.io" })],
        ["Default backend", backend(spec.defaultBackend)],
      ],
    },
  ];
}

function peer({ ipBlock, podSelector, namespaceSelector }: net.NetworkPolicyPeer): Value {
  if (ipBlock) return words(code(ipBlock.cidr), ipBlock.except && "except", code(ipBlock.except?.join(", ")));
  const [pods, namespaces] = [selector(podSelector), selector(namespaceSelector)];
  const where = namespaces
    ? words("namespaces with", namespaces)
    : namespaceSelector
      ? "all namespaces"
      : "this namespace";
  return words(pods ? words("pods with", pods) : "all pods", "in", where);
}

export function networkPolicy({ spec }: net.NetworkPolicy): Block[] {
  const port = ({ port: first, endPort, protocol }: net.NetworkPolicyPort) =>
    `${first ?? "any"}${endPort ? `-${endPort}` : ""}/${protocol}`;
  const direction = (
    type: string,
    peers: string,
    rules: { peers?: net.NetworkPolicyPeer[]; ports?: net.NetworkPolicyPort[] }[],
  ) => {
    const applies = spec?.policyTypes?.includes(type);
    return {
      title: `Allowed ${type.toLowerCase()}`,
      columns: [peers, "Ports"],
      rows: (applies ? rules : []).map((rule) => [
        rule.peers?.length ? rule.peers.map(peer) : "anywhere",
        rule.ports?.length ? rule.ports.map(port) : "any",
      ]),
      empty: applies
        ? "None, unless another policy allows it."
        : `This policy does not restrict ${type.toLowerCase()}.`,
    };
  };
  return [
    { title: "Spec", facts: [["Applies to", peer({ podSelector: spec?.podSelector })]] },
    direction("Ingress", "From", spec?.ingress?.map(({ from, ports }) => ({ peers: from, ports })) ?? []),
    direction("Egress", "To", spec?.egress?.map(({ to, ports }) => ({ peers: to, ports })) ?? []),
  ];
}
