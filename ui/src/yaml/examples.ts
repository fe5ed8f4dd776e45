// Manifests to start from, by resource. Pure.

import type { Resource } from "../api/resources";
import { toYaml } from "./manifest";

const labels = { app: "example" };
const resources = { requests: { cpu: "100m", memory: "64Mi" } };
const server = { containers: [{ name: "main", image: "nginx", ports: [{ containerPort: 80 }], resources }] };
const task = { restartPolicy: "Never", containers: [{ name: "main", image: "busybox", command: ["date"] }] };
const workload = { selector: { matchLabels: labels }, template: { metadata: { labels }, spec: server } };
const path = { path: "/", pathType: "Prefix", backend: { service: { name: "example", port: { number: 80 } } } };

export const EXAMPLES: Record<string, object> = {
  "deployments.apps": { spec: { replicas: 1, ...workload } },
  "statefulsets.apps": { spec: { replicas: 1, serviceName: "example", ...workload } },
  "daemonsets.apps": { spec: workload },
  pods: { spec: server },
  "jobs.batch": { spec: { template: { spec: task } } },
  "cronjobs.batch": { spec: { schedule: "0 3 * * *", jobTemplate: { spec: { template: { spec: task } } } } },
  "horizontalpodautoscalers.autoscaling": {
    spec: { scaleTargetRef: { apiVersion: "apps/v1", kind: "Deployment", name: "example" }, maxReplicas: 5 },
  },
  services: { spec: { selector: labels, ports: [{ port: 80, targetPort: 80 }] } },
  "ingresses.networking.k8s.io": { spec: { rules: [{ host: "example.com", http: { paths: [path] } }] } },
  "networkpolicies.networking.k8s.io": {
    spec: { podSelector: { matchLabels: labels }, ingress: [{ from: [{ podSelector: {} }] }] },
  },
  configmaps: { data: { key: "value" } },
  secrets: { stringData: { key: "value" } },
  persistentvolumeclaims: { spec: { accessModes: ["ReadWriteOnce"], resources: { requests: { storage: "1Gi" } } } },
  namespaces: {},
};

export function exampleOf({ id, group, version, kind }: Resource): string {
  const apiVersion = group ? `${group}/${version}` : version;
  return toYaml({ apiVersion, kind, metadata: { name: "example" }, ...EXAMPLES[id] });
}
