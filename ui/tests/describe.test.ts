import assert from "node:assert/strict";
import { test } from "node:test";
import type { Pod } from "kubernetes-types/core/v1";
import type { Resource } from "../src/api/resources";
import { demandOf } from "../src/describe/cluster";
import { describe, ROUTES } from "../src/describe/kinds";
import { isFolded, labelOf, referencesOf, tree } from "../src/describe/model";
import { refersTo } from "../src/describe/referrers";
import { matchingNames, wordsOf } from "../src/shell/matches";
import { readinessOf } from "../src/widgets/fields";

const [HTTP_ROUTES = ""] = ROUTES;

test("a field's name becomes a label", () => {
  for (const [field = "", label] of [
    ["clusterIPs", "Cluster IPs"],
    ["dnsPolicy", "DNS policy"],
    ["setHostnameAsFQDN", "Set hostname as FQDN"],
    ["podCIDRs", "Pod CIDRs"],
    ["example.com/someKey", "example.com/someKey"],
  ])
    assert.equal(labelOf(field), label);
});

test("what the scheduler counts for a pod", () => {
  const cpu = (amount: string, restartPolicy?: string) => ({
    name: "",
    restartPolicy,
    resources: { requests: { cpu: amount } },
  });
  const cases: [object, number][] = [
    [{ containers: [cpu("1"), cpu("2"), { name: "" }] }, 3],
    [{ containers: [cpu("1")], initContainers: [cpu("4"), cpu("2")] }, 4],
    [{ containers: [cpu("1")], initContainers: [cpu("2", "Always"), cpu("4")] }, 6],
    [{ containers: [cpu("3")], initContainers: [cpu("4"), cpu("2", "Always")] }, 5],
    [{ containers: [cpu("1")], resources: { requests: { cpu: "8" } }, overhead: { cpu: "500m" } }, 8.5],
  ];
  for (const [spec, expected] of cases) assert.equal(demandOf({ spec } as Pod, "requests", "cpu"), expected);
});

test("a route refers to its Gateway and its backends, in their namespaces", () => {
  const spec = { parentRefs: [{ name: "front", namespace: "edge" }], rules: [{ backendRefs: [{ name: "web" }] }] };
  const route = { metadata: { namespace: "shop" }, spec };
  const gateway = { group: "gateway.networking.k8s.io", kind: "Gateway" };
  const service = { group: "", kind: "Service" };
  for (const [kind, namespace, name, expected] of [
    [gateway, "edge", "front", true],
    [gateway, "shop", "front", false],
    [service, "shop", "web", true],
    [service, "edge", "front", false],
    [{ ...service, group: "example.com" }, "shop", "web", false],
  ] as const) {
    const resource = { ...kind, namespaced: true } as Resource;
    assert.equal(refersTo(HTTP_ROUTES, route, resource, { metadata: { namespace, name } }), expected);
  }
});

test("a Gateway's listener shows its fault and its certificate", () => {
  const listeners = [{ name: "tls", port: 443, protocol: "HTTPS", tls: { certificateRefs: [{ name: "cert" }] } }];
  const conditions = [
    { type: "Conflicted", status: "False", reason: "NoConflicts" },
    { type: "ResolvedRefs", status: "False", reason: "InvalidCertificateRef" },
  ];
  const status = { listeners: [{ name: "tls", conditions }] };
  const blocks = describe("gateways.gateway.networking.k8s.io", { spec: { listeners }, status });
  assert.match(JSON.stringify(blocks), /InvalidCertificateRef/);
  assert.doesNotMatch(JSON.stringify(blocks), /NoConflicts/);
  assert.deepEqual(
    referencesOf(blocks).map((it) => `${it.kind}/${it.name}`),
    ["Secret/cert"],
  );
});

test("an object of an unexpected shape gets the generic description", () => {
  assert.deepEqual(describe(HTTP_ROUTES, { spec: { rules: 7 } }), [{ title: "Spec", facts: [["Rules", 7]] }]);
  let spec: object = {};
  for (let depth = 0; depth < 50_000; depth++) spec = { spec };
  assert.match(JSON.stringify(describe("things.example.com", { spec })), /see the YAML tab/);
});

test("what is folded as a field, and as an item of a list", () => {
  const times = (length: number, item: unknown) => Array<unknown>(length).fill(item);
  for (const [value, expected] of [
    [times(3, times(3, 1)), [false, false]],
    [times(80, 1), [false, true]],
    [times(80, times(80, times(80, 1))), [true, true]],
    [{ a: times(80, 1) }, [true, true]],
  ] as const)
    assert.deepEqual([isFolded(tree(value)), isFolded(tree(value), true)], expected);
});

test("rows that are not ready are marked", () => {
  const toneOf = readinessOf(["Ready", "Status", "Desired"].map((name) => ({ name, type: "string" })));
  for (const [cells, expected] of [
    [["1/1", "Running"], ""],
    [["0/0"], ""],
    [["0/1", "Running"], "bad"],
    [["2/3"], "warn"],
    [["0/1", "Completed"], ""],
    [[2, "", 3], "warn"],
    [["False"], "bad"],
    [["True"], ""],
  ] as const)
    assert.equal(toneOf({ object: {}, cells: [...cells] }), expected, cells.join());
});

test("the search ranks whole names first, and takes a kind or a namespace", () => {
  const kind = (name: string, short: string) => ({ id: `${name}s`, kind: name, shortNames: [short] }) as Resource;
  const names = [
    { resource: kind("pod", "po"), namespace: "a", name: "my-web" },
    { resource: kind("pod", "po"), namespace: "shop", name: "web-1" },
    { resource: kind("service", "svc"), namespace: "a", name: "web" },
  ];
  for (const [text = "", expected] of [
    ["WEB", "web web-1 my-web"],
    ["svc/web", "web"],
    ["shop web", "web-1"],
    ["shop", ""],
    [".*", ""],
  ])
    assert.equal(
      matchingNames(names, wordsOf(text))
        .map((it) => it.name)
        .join(" "),
      expected,
    );
});
