import assert from "node:assert/strict";
import { test } from "node:test";
import type { Service } from "kubernetes-types/core/v1";
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import type { NetworkPolicy, NetworkPolicyIngressRule } from "kubernetes-types/networking/v1";
import { resolve } from "../src/flow/backend";
import { contains } from "../src/flow/cidr";
import { hopsOf, lanesOf, matchesFilter, otherPorts, trafficOf } from "../src/flow/lanes";
import { type Peer, PROXY, type Target, verdictOf } from "../src/flow/policy";
import { findingOf, routeOf } from "../src/flow/routes";
import type { Finding } from "../src/overview/finding";

const metadata = { namespace: "n", name: "web" };
const SERVICE: Service = {
  metadata,
  spec: { selector: { app: "web" }, ports: [{ name: "http", port: 80, targetPort: "main" }] },
};
const TARGET: Target = {
  namespace: "n",
  name: "t",
  labels: { app: "web" },
  address: "10.0.0.1",
  node: "a",
  port: 8080,
  protocol: "TCP",
  containerPorts: [{ name: "main", containerPort: 8080 }],
};
const CLIENT: Peer = { namespace: "n", name: "c", labels: { app: "client" }, address: "10.0.1.1", node: "b" };
const policy = (name: string, spec: object): NetworkPolicy => ({
  metadata: { namespace: "n", name },
  spec: { podSelector: {}, policyTypes: ["Ingress"], ...spec },
});
const slice = (ready: boolean[], more: Partial<EndpointSlice> = {}): EndpointSlice => ({
  addressType: "IPv4",
  ports: [{ name: "http", port: 8080 }],
  endpoints: ready.map((it, at) => ({
    addresses: [`10.0.0.${at}`],
    conditions: { ready: it },
    targetRef: { kind: "Pod", name: `p${at}` },
  })),
  ...more,
});
const path = (path: string, port: object) => ({ path, backend: { service: { name: "web", port } } });
const INGRESS = routeOf("Ingress", {
  metadata,
  spec: {
    rules: [{ host: "*.a.test", http: { paths: [path("/api", { number: 80 }), path("/img", { name: "http" })] } }],
  },
});

test("where a backend breaks", () => {
  const asleep = { metadata: { annotations: { "caravel.io/scale-to-zero": "asleep" } } };
  const cases: [number | string, Service | undefined, EndpointSlice[], string?][] = [
    [80, SERVICE, [slice([false, true])]],
    ["http", SERVICE, [slice([true])]],
    [80, SERVICE, [slice([], asleep)]],
    [80, { spec: { type: "ExternalName" } }, []],
    [80, undefined, [], "service ServiceNotFound"],
    [8080, SERVICE, [slice([true])], "service PortNotFound"],
    [80, SERVICE, [], "pods NoEndpoints"],
    [80, SERVICE, [slice([false])], "pods NoReadyEndpoints"],
    [80, SERVICE, [slice([true], { ports: [] })], "pods PortNotFound"],
  ];
  for (const [port, service, slices, expected] of cases) {
    const { problem } = resolve({ namespace: "n", service: "web", port }, service, slices);
    assert.equal(problem && `${problem.at} ${problem.reason}`, expected);
  }
});

test("a Gateway's routes, whatever their fields hold", () => {
  const backendRefs = [
    { name: "a", port: 80, weight: 3 },
    { name: "b", namespace: "o", port: 80 },
    { name: "off", weight: 0 },
  ];
  const matches = [{ method: "GET", path: { value: "/x" }, headers: [{}] }, { method: { service: "a.B" } }];
  const conditions = [{ type: "ResolvedRefs", status: "False", reason: "RefNotPermitted", message: "no grant" }];
  const route = routeOf("HTTPRoute", {
    metadata,
    spec: { rules: [{ matches, backendRefs }] },
    status: { parents: [{ controllerName: "caravel.io/gateway", conditions }] },
  });
  assert.deepEqual(
    [
      route.isBuiltIn,
      route.problem,
      ...route.rules.map(({ match, share, backend }) => `${match} ${share} ${backend.namespace}/${backend.service}`),
    ],
    [true, "RefNotPermitted: no grant", "GET /x with headers, /a.B/* 0.75 n/a", "GET /x with headers, /a.B/* 0.25 o/b"],
  );
  for (const junk of [null, 1, "a", [null], [[]], { a: 1 }]) {
    const spec = {
      hostnames: junk,
      rules: [junk, { matches: junk, backendRefs: junk }, { backendRefs: [{ name: junk, port: junk }] }],
    };
    assert.ok(
      routeOf("GRPCRoute", { metadata, spec, status: { parents: junk } }).rules.every(
        (it) => it.backend.service === "a",
      ),
    );
  }
});

test("a URL finds its rules, and a port has one lane under both of its names", () => {
  for (const [filter, expected] of [
    ["", "n/web:80 /api,/img"],
    ["https://www.a.test/api/1", "n/web:80 /api"],
    ["www.a.test", "n/web:80 /api,/img"],
    ["web IMG", "n/web:80 /img"],
    ["www.b.test", ""],
  ] as const) {
    const lanes = lanesOf([INGRESS], [SERVICE], (rule, route) => matchesFilter(filter, rule, route));
    assert.equal(
      lanes
        .map(({ key, entries }) => `${key} ${entries.flatMap((it) => it.rules.map((rule) => rule.match)).join()}`)
        .join(),
      expected,
    );
  }
});

test("addresses in a CIDR", () => {
  for (const [cidr, address, expected] of [
    ["10.0.0.0/23", "10.0.1.9", true],
    ["10.0.0.0/24", "10.0.1.9", false],
    ["0.0.0.0/0", "fd00::1", false],
    ["fd00:0:0:1::/64", "fd00::1:0:0:0:5", true],
    ["fd00:0:0:1::/64", "fd00::5", false],
  ] as const)
    assert.equal(contains(cidr, address), expected, `${cidr} ${address}`);
});

test("what an ingress rule does to the proxy, to a pod and to anybody", () => {
  const system = { matchLabels: { "kubernetes.io/metadata.name": "kube-system" } };
  const cases: [NetworkPolicyIngressRule | undefined, string][] = [
    [undefined, "blocked blocked blocked"],
    [{}, "allowed allowed allowed"],
    [{ from: [{ podSelector: {} }] }, "blocked allowed depends"],
    [{ from: [{ namespaceSelector: {} }] }, "allowed allowed depends"],
    [{ from: [{ namespaceSelector: system, podSelector: { matchLabels: PROXY.labels } }] }, "allowed blocked depends"],
    [{ from: [{ namespaceSelector: { matchLabels: { team: "a" } } }] }, "depends depends depends"],
    [
      { from: [{ podSelector: { matchExpressions: [{ key: "constructor", operator: "DoesNotExist" }] } }] },
      "blocked allowed depends",
    ],
    [{ from: [{ ipBlock: { cidr: "10.0.0.0/8", except: ["10.0.1.0/24"] } }] }, "depends blocked depends"],
    [{ from: [{ ipBlock: { cidr: "0.0.0.0/0" } }] }, "allowed allowed allowed"],
    [{ ports: [{ port: 80 }] }, "blocked blocked blocked"],
    [{ ports: [{ port: 8080, protocol: "UDP" }] }, "blocked blocked blocked"],
    [{ ports: [{ port: 8000, endPort: 9000 }] }, "allowed allowed allowed"],
    [{ ports: [{ port: "main" }] }, "allowed allowed allowed"],
    [{ ports: [{ port: "http" }] }, "blocked blocked blocked"],
  ];
  for (const [rule, expected] of cases) {
    const policies = [policy("p", { ingress: rule && [rule] })];
    assert.equal(
      [PROXY, CLIENT, undefined].map((it) => verdictOf(policies, it, TARGET).state).join(" "),
      expected,
      JSON.stringify(rule),
    );
  }
});

test("which policies decide", () => {
  const [deny, allow, egress] = [
    policy("deny", {}),
    policy("allow", { ingress: [{}] }),
    policy("egress", { policyTypes: ["Egress"] }),
  ];
  const cases: [NetworkPolicy[], Peer, Partial<Target>, string][] = [
    [[deny, allow], CLIENT, {}, "allowed allow"],
    [[allow, egress], CLIENT, {}, "blocked egress"],
    [[egress], PROXY, {}, "open "],
    [[policy("other", { podSelector: { matchLabels: { app: "db" } } })], CLIENT, {}, "open "],
    [[{ ...deny, metadata: { namespace: "o" } }], CLIENT, {}, "open "],
    [[deny], CLIENT, { isHostNetwork: true }, "open "],
    [[deny], { ...CLIENT, isHostNetwork: true, node: "a" }, {}, "open "],
    [[deny], TARGET, {}, "open "],
  ];
  for (const [policies, client, target, expected] of cases) {
    const verdict = verdictOf(policies, client, { ...TARGET, ...target });
    assert.equal(`${verdict.state} ${verdict.policies.map((it) => it.metadata?.name).join()}`, expected);
  }
});

test("pods in trouble come first, and a target port that no pod declares is noticed", () => {
  const resolved = resolve({ namespace: "n", service: "web", port: 80 }, SERVICE, [
    slice([true, true, false]),
    slice([true], { addressType: "IPv6" }),
  ]);
  const rows = ["Running", "Running", "Error", "Pending"].map((status, at) => ({
    object: { metadata: { name: `p${at}`, labels: { n: `${at}` } } },
    cells: ["", "", status],
  }));
  const policies = [policy("p", { podSelector: { matchLabels: { n: "1" } } })];
  const hops = hopsOf({ namespace: "n", resolved, rows, samples: [], policies, client: PROXY });
  assert.deepEqual(
    hops.map((it) => `${it.pod} ${it.status} ${it.verdict?.state}`),
    ["p2 Error open", "p3 Pending undefined", "p1 Ready blocked", "p0 Ready open"],
  );
  const declaring = (containerPort: number) => [{ spec: { containers: [{ name: "c", ports: [{ containerPort }] }] } }];
  assert.deepEqual([otherPorts(resolved, declaring(8080)), otherPorts(resolved, declaring(3000))], [[], [3000]]);
});

test("a route's rates are not those of another kind's with its name", () => {
  const rates = [
    ["ingress", "2xx", 6],
    ["ingress", "5xx", 2],
    ["httproute", "4xx", 1],
  ] as const;
  const all = rates.map(([kind, code, perSecond]) => ({ labels: { service: "web", [kind]: "web", code }, perSecond }));
  assert.deepEqual(trafficOf(all, "web", INGRESS), { total: 8, clientErrors: 0, serverErrors: 2 });
});

test("a backend of which only the address is known", () => {
  const egress = (...to: object[]) => policy("p", { policyTypes: ["Egress"], egress: to.map((it) => ({ to: [it] })) });
  const cases: [NetworkPolicy, string][] = [
    [egress(), "blocked blocked"],
    [egress({ ipBlock: { cidr: "10.0.0.0/24" } }), "allowed allowed"],
    [egress({ ipBlock: { cidr: "10.9.0.0/24" } }), "blocked blocked"],
    [egress({ podSelector: {} }), "depends depends"],
    [policy("p", { podSelector: { matchLabels: { app: "web" } } }), "open depends"],
  ];
  for (const [it, expected] of cases) {
    const states = [undefined, "unlisted"].map((pod) => {
      const resolved = { endpoints: [{ address: "10.0.0.1", port: 80, pod, isReady: true }] };
      return hopsOf({ namespace: "n", resolved, rows: [], samples: [], policies: [it], client: CLIENT })[0]?.verdict
        ?.state;
    });
    assert.equal(states.join(" "), expected, JSON.stringify(it.spec));
  }
});

test("ports are not scanned for each rule", () => {
  const numbers = Array.from({ length: 1000 }, (_, at) => at + 1);
  let reads = 0;
  const ports = numbers.map((port) => ({
    port,
    get name() {
      reads++;
      return `p${port}`;
    },
  }));
  const [service, slices] = [{ metadata, spec: { ports } }, [slice([true], { ports })]];
  const paths = numbers.map((it) => path(`/${it}`, { name: `p${it}` }));
  const lanes = lanesOf(
    [routeOf("Ingress", { metadata, spec: { rules: [{ http: { paths } }] } })],
    [service],
    () => true,
  );
  assert.equal(lanes.filter((it) => !resolve(it.backend, service, slices).problem).length, numbers.length);
  assert.ok(reads < 10 * numbers.length, `${reads} reads`);
});

test("an Ingress shows what the servers found about it, but not about its backends", () => {
  const route = routeOf("Ingress", { metadata });
  const finding = (name: string, action: Finding["fix"]["action"]): Finding => {
    const about = { resource: "ingresses.networking.k8s.io", kind: "Ingress", namespace: "n", name };
    return { severity: "problem", about, reason: "IngressClosed", extent: "", cause: "", fix: { action, to: about } };
  };
  assert.equal(findingOf(route, [finding("web", "describe")])?.reason, "IngressClosed");
  assert.equal(findingOf(route, [finding("web", "follow"), finding("other", "describe")]), undefined);
});
