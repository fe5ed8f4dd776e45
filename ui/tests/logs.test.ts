// What a log search asks for, and how its results become text.

import assert from "node:assert/strict";
import { test } from "node:test";
import { asText } from "../src/logs/lines";
import { linesOf, requestOf, targetOf } from "../src/logs/search";

const SEARCH = { namespace: "shop", text: "", isRegex: false, matchesCase: false, range: "", from: "", to: "" };

void test("a target is a pod, a workload or a selector", () => {
  for (const [target, pod, workload, labelSelector] of [
    ["", "-"],
    [" pod/web-0 ", "web-0"],
    [targetOf("pods", "web-0"), "web-0"],
    [targetOf("statefulsets.apps", "db", "app=db"), "-", "statefulset/db"],
    [targetOf("cronjobs.batch", "backup"), "-", "cronjob/backup"],
    [targetOf("services", "web", "example.com/app=web"), "-", undefined, "example.com/app=web"],
    ["a?b", "a%3Fb"],
  ] as [string, string, string?, string?][]) {
    const { path, query } = requestOf({ ...SEARCH, target }, 0);
    assert.deepEqual(
      [path, query.workload, query.labelSelector],
      [`/api/v1/namespaces/shop/pods/${pod}/log`, workload, labelSelector],
    );
  }
});

void test("a download has one line for each result, without control characters", () => {
  const line = { time: "T", node: "n", pod: "p", podDeleted: true, container: "c", restart: 0, stream: "stdout" };
  const lines = [{ ...line, text: "\x1b[31m<b>\x07\nforged\r" }];
  assert.equal(asText(linesOf({ lines, failedNodes: [], scannedBytes: 0 })), "T p (deleted) <b>\ufffd\ufffdforged\n");
});
