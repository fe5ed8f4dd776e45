import assert from "node:assert/strict";
import { test } from "node:test";
import type { Job } from "kubernetes-types/batch/v1";
import type { ContainerStatus, Event, Pod } from "kubernetes-types/core/v1";
import { routeOf } from "../src/flow/routes";
import { causeOf } from "../src/overview/cause";
import { clusterFindings, frontendFindings, secretFindings } from "../src/overview/certificates";
import { type Finding, ranked } from "../src/overview/finding";
import { claimFindings, nodeFindings, routeFindings } from "../src/overview/infrastructure";
import { PodClock, podFindings, type PodRow, troubleOf } from "../src/overview/pods";
import { workloadFindings, type Workloads } from "../src/overview/workloads";

const NOW = Date.parse("2026-06-01T00:00:00Z");
const ago = (seconds: number) => new Date(NOW - 1000 * seconds).toISOString();
const meta = (name: string, age = 3600) => ({ name, namespace: "n", uid: name, creationTimestamp: ago(age) });
const owned = (apiVersion: string, kind: string, name: string) => ({
  ownerReferences: [{ apiVersion, kind, name, uid: name, controller: true }],
});
const OF_WEB = { ...owned("apps/v1", "ReplicaSet", "web-abc"), labels: { "pod-template-hash": "abc" } };
const NONE: Workloads = { Deployment: [], StatefulSet: [], DaemonSet: [], Job: [], CronJob: [] };
const lines = (findings: Finding[]) =>
  findings.map((it) => [it.tone, it.about.kind, it.about.name, it.reason, it.extent].join(" ").trim());
const event = (uid: string, type: string, reason: string, age: number, message = ""): Event => ({
  metadata: {},
  involvedObject: { uid, kind: "Ingress", name: uid, namespace: "n" },
  type,
  reason,
  message,
  lastTimestamp: ago(age),
});

/** `cells` are Ready, Status, Restarts and Node. */
function pod(phase: PodRow["phase"], cells: string, metadata: object = {}): PodRow {
  const [ready, status, restarts, node] = cells.split("|");
  return {
    phase,
    received: NOW,
    object: { metadata: { ...meta("p"), ...metadata } },
    cells: ["p", ready, status, restarts, "", "", node],
  };
}

test("which pods are in trouble", () => {
  const young = { creationTimestamp: ago(5) };
  for (const [row, expected] of [
    [pod("Running", "1/1|Running|0|a"), undefined],
    [pod("Running", "0/1|CrashLoopBackOff|4 (9s ago)|a", young), "bad CrashLoopBackOff"],
    [pod("Pending", "0/1|Init:ExitCode:2|0|a"), "bad Init:ExitCode:2"],
    [pod("Pending", "0/1|InvalidImageName|0|a", young), "bad InvalidImageName"],
    [pod("Running", "1/1|Running|3 (2m5s ago)|a"), "bad Restarting"],
    [{ ...pod("Running", "1/1|Running|3 (2m5s ago)|a"), received: NOW - 600_000 }, undefined],
    [pod("Running", "1/1|Running|30 (2d ago)|a"), undefined],
    [pod("Running", "1/1|Running|1 (5s ago)|a"), undefined],
    [pod("Pending", "0/1|Pending|0|<none>"), "bad Pending"],
    [pod("Pending", "0/1|Pending|0|<none>", young), "starting"],
    [pod("Pending", "0/1|SchedulingGated|0|<none>"), "starting"],
    [pod("Pending", "0/1|ContainerCreating|0|a", young), "starting"],
    [pod("Pending", "0/1|ContainerCreating|0|a"), "warn ContainerCreating"],
    [pod("Running", "1/2|Running|0|a"), "warn NotReady"],
    [pod("Running", "0/1|Terminating|0|a", { deletionTimestamp: ago(5) }), undefined],
    [pod("Running", "0/1|Terminating|0|a", { deletionTimestamp: ago(900) }), "warn Terminating"],
    [pod("Failed", "0/1|Evicted|0|a"), "bad Evicted"],
    [pod("Failed", "0/1|Error|0|a", { deletionTimestamp: ago(1) }), undefined],
  ] as const) {
    const trouble = troubleOf(row, NOW);
    assert.equal(
      typeof trouble === "object" ? `${trouble.tone} ${trouble.reason}` : trouble,
      expected,
      row.cells.join(),
    );
  }
});

test("a workload has one row, with its pods", () => {
  const web = (status: object, replicas = 2) => ({ metadata: meta("web"), spec: { replicas }, status });
  const stalled = { readyReplicas: 2, conditions: [{ reason: "ProgressDeadlineExceeded" }] };
  const downFor = (seconds: number) =>
    web({ conditions: [{ type: "Available", status: "False", lastTransitionTime: ago(seconds) }] });
  const crashing = pod("Running", "0/1|Error|1|a", OF_WEB);
  const cases: [object, PodRow[], string[]][] = [
    [web({ readyReplicas: 2 }), [pod("Failed", "0/1|Evicted|0|a", OF_WEB)], []],
    [web({}, 0), [], []],
    [downFor(5), [], []],
    [downFor(90), [], ["bad Deployment web Unavailable 0 of 2 ready"]],
    [downFor(90), [pod("Running", "1/1|Terminating|0|a", { ...OF_WEB, deletionTimestamp: ago(-30) })], []],
    [web({}), [], ["bad Deployment web Unavailable 0 of 2 ready"]],
    [web({}), [pod("Pending", "0/1|ContainerCreating|0|a", { ...OF_WEB, creationTimestamp: ago(1) })], []],
    [web({}), Array<PodRow>(10_000).fill(crashing), ["bad Deployment web Error 0 of 2 ready, 10,000 pods affected"]],
    [web(stalled), [], ["bad Deployment web RolloutStuck 2 of 2 ready"]],
    [web(stalled), [crashing], ["bad Deployment web Error rollout stuck, 2 of 2 ready, 1 pod affected"]],
    [
      web({ conditions: [{ type: "ReplicaFailure", status: "True", reason: "FailedCreate" }] }),
      [],
      ["bad Deployment web FailedCreate 0 of 2 ready"],
    ],
  ];
  for (const [deployment, rows, expected] of cases)
    assert.deepEqual(
      lines(workloadFindings({ ...NONE, Deployment: [deployment] }, podFindings(rows, NOW), NOW)),
      expected,
    );
});

test("a CronJob is broken until a Job succeeds", () => {
  for (const [endings, expected] of [
    [["Failed", "Complete"], []],
    [["Failed", "Complete", "Failed", "Failed", "Suspended"], ["bad CronJob nightly Failed 2 failed Jobs in a row"]],
  ] as const) {
    const jobs = endings.map((type, at): Job => ({
      metadata: { ...meta(`j${at}`, 100 - at), ...owned("batch/v1", "CronJob", "nightly") },
      status: { conditions: [{ type, status: "True" }] },
    }));
    assert.deepEqual(lines(workloadFindings({ ...NONE, Job: jobs.reverse() }, podFindings([], NOW), NOW)), expected);
  }
});

test("a CronJob recovers although it keeps no successful Job", () => {
  const job: Job = {
    metadata: { ...meta("j"), ...owned("batch/v1", "CronJob", "nightly") },
    status: { conditions: [{ type: "Failed", status: "True", lastTransitionTime: ago(100) }] },
  };
  for (const [lastSuccessfulTime, expected] of [
    [undefined, 1],
    [ago(200), 1],
    [ago(50), 0],
  ] as const) {
    const workloads = { ...NONE, Job: [job], CronJob: [{ metadata: meta("nightly"), status: { lastSuccessfulTime } }] };
    assert.equal(workloadFindings(workloads, podFindings([], NOW), NOW).length, expected);
  }
});

test("a pod's grace period counts from its change", () => {
  const clock = new PodClock("Running");
  for (const [seconds, cells, expected] of [
    [0, "0/2|Running|0|a", "NotReady"],
    [10, "2/2|Running|0|a", undefined],
    [500, "1/2|Running|0|a", "starting"],
    [600, "0/2|Running|0|a", "starting"],
    [630, "0/2|Running|0|a", "NotReady"],
  ] as const) {
    const now = NOW + 1000 * seconds;
    const [row] = clock.stamp({ rows: [pod("Running", cells)], isComplete: true }, now);
    const trouble = row && troubleOf(row, now);
    assert.equal(typeof trouble === "object" ? trouble.reason : trouble, expected, `${seconds}`);
  }
});

test("a pod's cause and fix", () => {
  const owner = { resource: "deployments.apps", kind: "Deployment", name: "web" };
  const pull = event("p", "Warning", "Failed", 9, "Failed to pull image: not found");
  const probe = event("p", "Warning", "Unhealthy", 1, "Readiness probe failed");
  const cases: [Partial<ContainerStatus>, Event[], string][] = [
    [
      {
        restartCount: 2,
        state: { waiting: { reason: "CrashLoopBackOff" } },
        lastState: { terminated: { exitCode: 3 } },
      },
      [],
      "Container c exited with code 3. 2 restarts. > p/logs",
    ],
    [
      { state: { terminated: { exitCode: 137, reason: "OOMKilled" } } },
      [],
      "Container c ran out of memory at its limit of 8Mi. > web/yaml",
    ],
    [
      { state: { waiting: { reason: "ImagePullBackOff" } } },
      [pull, probe],
      "Failed to pull image: not found > web/yaml",
    ],
    [
      { state: { waiting: { reason: "CreateContainerConfigError", message: "no secret" } } },
      [],
      "Container c cannot start: no secret > web/yaml",
    ],
    [
      { restartCount: 1, state: { running: {} }, lastState: { terminated: { exitCode: 1 } } },
      [pull, probe],
      "Readiness probe failed > p/",
    ],
  ];
  for (const [status, events, expected] of cases) {
    const object: Pod = {
      metadata: meta("p"),
      spec: { nodeName: "a", containers: [{ name: "c", resources: { limits: { memory: "8Mi" } } }] },
      status: { containerStatuses: [{ name: "c", image: "i", imageID: "", ready: false, restartCount: 0, ...status }] },
    };
    const { cause, fix } = causeOf(object, events, owner);
    assert.equal(`${cause} > ${fix.to.name}/${fix.tab ?? ""}`, expected);
  }
});

test("claims", () => {
  const cases: [string, number, Event[], string[]][] = [
    ["Bound", 900, [event("c", "Warning", "ProvisioningFailed", 9)], []],
    ["Lost", 900, [], ["bad Lost"]],
    ["Pending", 5, [], []],
    ["Pending", 900, [], ["warn Unbound"]],
    ["Pending", 5, [event("c", "Normal", "FailedBinding", 1)], ["bad Unbound"]],
    [
      "Pending",
      900,
      [event("c", "Normal", "WaitForFirstConsumer", 1), event("c", "Warning", "ProvisioningFailed", 9)],
      [],
    ],
  ];
  for (const [phase, age, events, expected] of cases) {
    const findings = claimFindings([{ metadata: meta("c", age), status: { phase } }], events, NOW);
    assert.deepEqual(
      findings.map((it) => `${it.tone} ${it.reason}`),
      expected,
    );
  }
});

test("a route's Service in a namespace that was not listed is not missing", () => {
  const spec = { rules: [{ backendRefs: [{ name: "s", namespace: "other", port: 80 }] }] };
  const routes = [routeOf("HTTPRoute", { metadata: meta("r"), spec, status: { parents: [{}] } })];
  assert.deepEqual(lines(routeFindings(routes, [], [], "", NOW)), ["bad HTTPRoute r ServiceNotFound"]);
  assert.deepEqual(routeFindings(routes, [], [], "n", NOW), []);
});

test("a certificate is reported when its renewal is overdue", () => {
  for (const [lifetime, left, expected] of [
    [90, 29, undefined],
    [90, 17, "CertificateExpiring"],
    [3650, 31, undefined],
    [3650, 29, "CertificateExpiring"],
    [6, 2, undefined],
    [90, -1, "CertificateExpired"],
  ] as const) {
    const notAfter = NOW / 1000 + left * 86_400;
    assert.equal(
      secretFindings([{ namespace: "n", name: "s", notAfter, notBefore: notAfter - lifetime * 86_400 }], NOW)[0]
        ?.reason,
      expected,
    );
  }
});

test("a frontend's certificate is reported until it is repaired", () => {
  const missing = (secret: string, age: number) =>
    event("i", "Warning", "InvalidCertificate", age, `Secret ${secret}: it does not exist`);
  const failed = event("i", "Warning", "CertificateFailed", 60);
  const cases: [Event[], string?][] = [
    [[failed], "CertificateFailed"],
    [[event("i", "Normal", "CertificateIssued", 1), failed]],
    [[event("deleted", "Warning", "CertificateFailed", 60)]],
    [[missing("a", 60)], "InvalidCertificate"],
    [[missing("a", 3000)]],
    [[missing("s", 60)]],
  ];
  const certificates = [{ namespace: "n", name: "s", notBefore: 0, notAfter: NOW }];
  for (const [events, expected] of cases)
    assert.equal(frontendFindings(events, (uid) => uid === "i", certificates, NOW)[0]?.reason, expected);
});

test("failures come before warnings, and nodes before workloads", () => {
  const node = (name: string, ...conditions: [string, string][]) => ({
    metadata: { name },
    status: { conditions: conditions.map(([type, status]) => ({ type, status })) },
  });
  const nodes = [
    node("w", ["Ready", "True"]),
    node("x", ["Ready", "True"], ["DiskPressure", "True"]),
    node("y", ["Ready", "Unknown"]),
  ];
  const doctor = ["certificate-ends", "backup"].map((code) => ({
    code,
    subject: "node z",
    message: "it has expired",
    remedy: "",
  }));
  const pods = podFindings([pod("Failed", "0/1|Error|0|a")], NOW).findings.values();
  assert.deepEqual(lines(ranked([...pods, ...clusterFindings(doctor), ...nodeFindings(nodes, NOW)])), [
    "bad Node y NotReady",
    "bad Node z CertificateExpired",
    "bad Pod p Error",
    "warn Node x DiskPressure",
  ]);
});
