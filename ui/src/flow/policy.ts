// Whether NetworkPolicies let a client reach a pod, as the nodes enforce them (node/network/src/policy). Pure.

import type { ContainerPort } from "kubernetes-types/core/v1";
import type { LabelSelector } from "kubernetes-types/meta/v1";
import type { NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort } from "kubernetes-types/networking/v1";
import { contains } from "./cidr";

type Labels = Record<string, string>;

/** What is undefined is not known. */
export interface Peer {
  namespace: string;
  name?: string;
  namespaceLabels?: Labels;
  labels: Labels;
  address?: string;
  node?: string;
  isHostNetwork?: boolean;
  /** Only its address is known. Without a name, it may be outside the cluster. */
  isUnknown?: boolean;
}

export interface Target extends Peer {
  port?: number;
  protocol: string;
  containerPorts?: ContainerPort[];
}

export interface Verdict {
  /** `depends`: on something that is not known, such as the client's address. */
  state: "open" | "allowed" | "depends" | "blocked";
  direction?: "ingress" | "egress";
  /** Those that allow the request, or else all that isolate the pod. */
  policies: NetworkPolicy[];
}

/** The pod that the built-in proxy counts as (ADR 63). */
export const PROXY: Peer = { namespace: "kube-system", labels: { "app.kubernetes.io/name": "caravel-ingress" } };

const NAME_LABEL = "kubernetes.io/metadata.name";
const OPEN: Verdict = { state: "open", policies: [] };
export const SEVERITY: Verdict["state"][] = ["open", "allowed", "depends", "blocked"];

/** Three-valued logic: undefined is "not known". */
type Truth = boolean | undefined;
const all = (values: Truth[]): Truth =>
  values.includes(false) ? false : values.includes(undefined) ? undefined : true;
const any = (values: Truth[]): Truth => (values.includes(true) ? true : values.includes(undefined) ? undefined : false);

function selects(
  { matchLabels = {}, matchExpressions = [] }: LabelSelector = {},
  labels: Labels,
  isComplete = true,
): Truth {
  const equalities = Object.entries(matchLabels).map(([key, value]) => ({ key, operator: "In", values: [value] }));
  return all(
    [...equalities, ...matchExpressions].map(({ key, operator, values = [] }) => {
      const value = Object.hasOwn(labels, key) ? labels[key] : undefined;
      if (value === undefined && !isComplete) return undefined;
      if (operator === "In" || operator === "NotIn")
        return (value !== undefined && values.includes(value)) === (operator === "In");
      return (value !== undefined) === (operator === "Exists");
    }),
  );
}

function matchesPeer(
  { ipBlock, namespaceSelector, podSelector }: NetworkPolicyPeer,
  namespace: string | undefined,
  peer: Peer | undefined,
): Truth {
  if (ipBlock) {
    const { cidr, except = [] } = ipBlock;
    const address = peer?.address;
    if (address) return contains(cidr, address) && !except.some((it) => contains(it, address));
    return cidr === "0.0.0.0/0" && except.length === 0 ? true : undefined;
  }
  if (!peer || peer.isUnknown) return undefined;
  if (peer.isHostNetwork) return false;
  const labels = peer.namespaceLabels ?? { [NAME_LABEL]: peer.namespace };
  const isInNamespace = namespaceSelector
    ? selects(namespaceSelector, labels, !!peer.namespaceLabels)
    : peer.namespace === namespace;
  return all([isInNamespace, selects(podSelector, peer.labels)]);
}

function matchesPort({ protocol = "TCP", port, endPort }: NetworkPolicyPort, target: Target): Truth {
  if (protocol !== target.protocol) return false;
  if (port === undefined) return true;
  if (target.port === undefined) return undefined;
  if (typeof port === "number") return port <= target.port && target.port <= (endPort ?? port);
  return target.containerPorts?.some(
    (it) => it.name === port && it.containerPort === target.port && (it.protocol ?? "TCP") === protocol,
  );
}

function judge(
  direction: "ingress" | "egress",
  policies: NetworkPolicy[],
  pod: Peer,
  other: Peer | undefined,
  target: Target,
): Verdict {
  if (pod.isUnknown && !pod.name) return OPEN;
  const isolating = policies.filter(
    ({ metadata, spec }) =>
      metadata?.namespace === pod.namespace &&
      spec?.policyTypes?.some((it) => it.toLowerCase() === direction) &&
      selects(spec.podSelector, pod.labels, !pod.isUnknown) !== false,
  );
  if (isolating.length === 0 || pod.isHostNetwork) return OPEN;
  if (pod.isUnknown) return { state: "depends", direction, policies: isolating };
  const allows = isolating.map(({ metadata, spec }) => {
    const rules =
      direction === "ingress"
        ? spec?.ingress?.map((it) => ({ ...it, peers: it.from }))
        : spec?.egress?.map((it) => ({ ...it, peers: it.to }));
    return any(
      (rules ?? []).map(({ peers, ports }) =>
        all([
          !peers?.length || any(peers.map((it) => matchesPeer(it, metadata?.namespace, other))),
          !ports?.length || any(ports.map((it) => matchesPort(it, target))),
        ]),
      ),
    );
  });
  const outcome = any(allows);
  const state = outcome ? "allowed" : outcome === undefined ? "depends" : "blocked";
  return { state, direction, policies: isolating.filter((_, index) => allows[index] === outcome) };
}

/** `client` is undefined for "anybody". `policies` are those of both namespaces. */
export function verdictOf(policies: NetworkPolicy[], client: Peer | undefined, target: Target): Verdict {
  const isItself = !!client?.name && client.name === target.name && client.namespace === target.namespace;
  const isItsNode = client?.isHostNetwork && client.node === target.node;
  if (isItself || isItsNode) return OPEN;
  const inbound = judge("ingress", policies, target, client, target);
  // The proxy is no pod, so nothing limits its egress.
  const outbound = client?.name ? judge("egress", policies, client, target, target) : OPEN;
  return SEVERITY.indexOf(outbound.state) > SEVERITY.indexOf(inbound.state) ? outbound : inbound;
}
