import assert from "node:assert/strict";
import { test } from "node:test";
import { allows, type Attributes, type Rules } from "../src/api/rules";

test("what rules allow", () => {
  const rules: Rules = {
    resourceRules: [
      { verbs: ["get", "list"], apiGroups: [""], resources: ["pods", "pods/log"] },
      { verbs: ["*"], apiGroups: ["apps"], resources: ["*/scale"] },
      { verbs: ["get"], apiGroups: [""], resources: ["secrets"], resourceNames: ["one"] },
      { verbs: ["delete"], apiGroups: ["batch"], resources: ["*"] },
    ],
    nonResourceRules: [{ verbs: ["get"], nonResourceURLs: ["/version", "/caravel/*"] }],
  };
  const cases: [Attributes, boolean][] = [
    [{ verb: "list", group: "", resource: "pods" }, true],
    [{ verb: "delete", group: "", resource: "pods" }, false],
    [{ verb: "list", group: "metrics.k8s.io", resource: "pods" }, false],
    [{ verb: "get", group: "", resource: "pods/log", name: "a" }, true],
    [{ verb: "get", group: "", resource: "pods/exec", name: "a" }, false],
    [{ verb: "patch", group: "apps", resource: "deployments/scale" }, true],
    [{ verb: "patch", group: "apps", resource: "deployments" }, false],
    [{ verb: "get", group: "", resource: "secrets", name: "one" }, true],
    [{ verb: "get", group: "", resource: "secrets", name: "two" }, false],
    [{ verb: "get", group: "", resource: "secrets" }, false],
    [{ verb: "delete", group: "batch", resource: "jobs/status" }, true],
    [{ verb: "get", path: "/caravel/doctor" }, true],
    [{ verb: "get", path: "/version/more" }, false],
    [{ verb: "post", path: "/version" }, false],
  ];
  for (const [request, expected] of cases) assert.equal(allows(rules, request), expected, JSON.stringify(request));
  assert.equal(allows({}, { verb: "get", group: "", resource: "pods" }), false);
});
