import assert from "node:assert/strict";
import { test } from "node:test";
import { Batch } from "../src/actions/bulk";
import type { Live } from "../src/api/live";
import { byKind, pathOf, PODS, type Resource, titleOf } from "../src/api/resources";
import { progressOf } from "../src/workloads/rollout";
import { fieldsOf, select, type Sort } from "../src/widgets/fields";
import { podsOf } from "../src/workloads/workload";

test("a kind of the group extensions is found in its current group", () => {
  const deployments = { group: "apps", kind: "Deployment" } as Resource;
  const catalog = new Map([["deployments.apps", deployments]]);
  assert.equal(byKind(catalog, "extensions/v1beta1", "Deployment"), deployments);
  assert.equal(byKind(catalog, "v1", "Deployment"), undefined);
});

test("a name is one segment of a path", () => {
  for (const name of ["..", ".", "a/b", "a?b#c", "%2e%2e"]) {
    const segments = new URL(pathOf(PODS, "n", name), "https://a").pathname.split("/");
    assert.deepEqual([segments.length, segments[5], segments[6] === ""], [7, "pods", false], name);
  }
});

test("titles", () => {
  for (const [kind, plural, expected] of [
    ["NetworkPolicy", "networkpolicies", "NetworkPolicies"],
    ["Endpoints", "endpoints", "Endpoints"],
    ["PodMetrics", "pods", "PodMetrics"],
  ]) {
    assert.equal(titleOf({ kind, plural } as Resource), expected);
  }
});

test("the pods of an object", () => {
  const matchExpressions = [
    { key: "b", operator: "NotIn", values: ["1", "2"] },
    { key: "c", operator: "DoesNotExist" },
  ];
  for (const [id, selector, expected] of [
    ["jobs.batch", { matchLabels: { a: "1" }, matchExpressions }, "a=1,b notin (1,2),!c"],
    ["services", { matchLabels: "x" }, "matchLabels=x"],
    ["services", {}, undefined],
    ["things.example.com", { a: "1" }, undefined],
  ] as const) {
    assert.equal(podsOf({ id }, { spec: { selector } })?.labelSelector, expected);
  }
});

test("the progress of a rollout", () => {
  const done = { observedGeneration: 2, replicas: 2, updatedReplicas: 2, availableReplicas: 2 };
  for (const [status, expected] of [
    [done, "Complete"],
    [{ ...done, observedGeneration: 1 }, "In progress"],
    [{ ...done, replicas: 3 }, "In progress"],
    [{ ...done, conditions: [{ reason: "ProgressDeadlineExceeded" }] }, "Stalled"],
  ] as const) {
    assert.equal(
      progressOf({ metadata: { generation: 2 }, spec: { replicas: 2 }, status }).text.split(":")[0],
      expected,
    );
  }
});

test("rows are filtered and sorted", () => {
  const row = (name: string, restarts: number) => ({
    object: { metadata: { name, labels: { app: name } } },
    cells: [name, restarts, "app=db"],
  });
  const columns = [
    { name: "Name", type: "string", format: "name" },
    { name: "Restarts", type: "integer" },
  ];
  const live: Live = { columns, rows: [row("web-10", 9), row("web-9", 10), row("db", 0)], loading: false };
  const cases: [string, Sort | undefined, string][] = [
    ["", undefined, "db web-9 web-10"],
    ["WEB 10", { name: "Restarts", direction: "ascending" }, "web-10 web-9"],
    ["app=db", undefined, "db"],
    ["app=d", undefined, ""],
    ["app=DB", undefined, ""],
  ];
  for (const [filter, sort, expected] of cases) {
    const names = select(live.rows, fieldsOf(live, false, false), filter, sort).map((it) => it.cells[0]);
    assert.equal(names.join(" "), expected);
  }
});

test("the events of one second are in the order of their writes, the newest first", () => {
  const lastTimestamp = "2026-01-02T15:04:05Z";
  const rows = Object.entries({ a: "9", b: "11", c: "10" }).map(([name, resourceVersion]) => ({
    object: { kind: "Event", metadata: { name, resourceVersion }, lastTimestamp },
    cells: [],
  }));
  const fields = fieldsOf({ columns: [{ name: "Last Seen", type: "string" }], rows, loading: false }, false, false);
  const names = select(rows, fields, "").map((it) => it.object.metadata?.name);
  assert.deepEqual(names, ["b", "c", "a"]);
});

test("a retry skips what has succeeded with the same settings", async () => {
  const batch = new Batch(["a", "b", "c"].map((name) => ({ metadata: { name } })));
  for (const [settings, refused, expected] of [
    ["1", "bc", "abc: 2 of 3 failed.\nb: no\nc: no"],
    ["1", "c", "bc: 1 of 3 failed.\nc: no"],
    ["2", "c", "abc: 1 of 3 failed.\nc: no"],
    ["2", "", "c: "],
  ] as const) {
    let tried = "";
    const error = await batch
      .run(
        ({ metadata: { name = "" } = {} }) => {
          tried += name;
          return refused.includes(name) ? Promise.reject(new Error("no")) : Promise.resolve();
        },
        settings,
        new AbortController().signal,
      )
      .catch((it: Error) => it.message);
    assert.equal(`${tried}: ${error ?? ""}`, expected);
  }
});
