// Pods and pod templates: containers, volumes and scheduling. Pure.

import type * as core from "kubernetes-types/core/v1";
import { type Block, code, type Fact, labelOf, link, others, pairs, tree, type Value, without, words } from "./model";

const quoted = (word: string) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
const commandLine = (parts?: string[]) => code(parts?.map(quoted).join(" "));

function probe(check?: core.Probe): Value {
  if (!check) return undefined;
  const { exec, httpGet: http, tcpSocket: tcp, grpc } = check;
  const action =
    (exec && `exec ${exec.command?.map(quoted).join(" ")}`) ??
    (http && `GET ${http.scheme?.toLowerCase() ?? "http"}://${http.host ?? ""}:${http.port}${http.path ?? ""}`) ??
    (tcp && `TCP ${tcp.host ?? ""}:${tcp.port}`) ??
    `gRPC :${grpc?.port} ${grpc?.service ?? ""}`;
  return [
    code(action),
    `delay ${check.initialDelaySeconds ?? 0}s, timeout ${check.timeoutSeconds}s, period ${check.periodSeconds}s, ` +
      `success threshold ${check.successThreshold}, failure threshold ${check.failureThreshold}`,
  ];
}

function variable({ name, value = "", valueFrom: from }: core.EnvVar): Value {
  if (!from) return code(`${name}=${value}`);
  const key = from.secretKeyRef ?? from.configMapKeyRef;
  const kind = from.secretKeyRef ? "Secret" : "ConfigMap";
  if (key)
    return words(
      code(name),
      "from key",
      code(key.key),
      "of",
      kind,
      link(kind, key.name),
      key.optional ? "(optional)" : "",
    );
  const field = from.fieldRef?.fieldPath ?? from.resourceFieldRef?.resource;
  return words(code(name), "from", field ? code(field) : tree(from));
}

function variables({ prefix, secretRef, configMapRef }: core.EnvFromSource): Value {
  const [kind, source] = secretRef ? ["Secret", secretRef] : ["ConfigMap", configMapRef];
  const optional = source?.optional ? "(optional)" : "";
  return words("every key of", kind, link(kind, source?.name), prefix && `with the prefix ${prefix}`, optional);
}

function state({ running, waiting, terminated: exit }: core.ContainerState = {}): Value {
  if (running) return words({ badge: "Running" }, running.startedAt && words("started", { time: running.startedAt }));
  if (waiting) return [{ badge: waiting.reason ?? "Waiting" }, waiting.message];
  if (!exit) return undefined;
  const result = `with exit code ${exit.exitCode}${exit.signal ? ` (signal ${exit.signal})` : ""}${exit.finishedAt ? "," : ""}`;
  const finished = exit.finishedAt && { time: exit.finishedAt };
  return [words({ badge: exit.reason ?? "Terminated" }, result, finished), exit.message];
}

function container(role: string, spec: core.Container, status?: core.ContainerStatus): Block {
  const { name, image, command, args, ports, resources, env = [], envFrom = [], volumeMounts, ...more } = spec;
  const { livenessProbe, readinessProbe, startupProbe, ...rest } = more;
  const port = (it: core.ContainerPort) =>
    words(`${it.containerPort}/${it.protocol ?? "TCP"}`, it.name, it.hostPort && `(host port ${it.hostPort})`);
  const mount = (it: core.VolumeMount) =>
    words(code(it.mountPath), "from", it.name, code(it.subPath ?? it.subPathExpr), it.readOnly ? "(read-only)" : "");
  return {
    title: `${role} ${name}`,
    note: status?.state?.running && (status.ready ? { badge: "Ready" } : { badge: "Not ready", tone: "warn" }),
    facts: [
      ["State", state(status?.state)],
      ["Last state", state(status?.lastState)],
      ["Restarts", status?.restartCount],
      ["Image", code(image)],
      ["Command", commandLine(command)],
      ["Arguments", commandLine(args)],
      ["Ports", ports?.map(port)],
      ["Requests", pairs(resources?.requests, " ").join(", ")],
      ["Limits", pairs(resources?.limits, " ").join(", ")],
      ["Resource claims", tree(resources?.claims)],
      ["Liveness probe", probe(livenessProbe)],
      ["Readiness probe", probe(readinessProbe)],
      ["Startup probe", probe(startupProbe)],
      ["Environment", [...envFrom.map(variables), ...env.map(variable)]],
      ["Mounts", volumeMounts?.map(mount)],
      ...others(without(rest, "terminationMessagePath", "terminationMessagePolicy")),
      ["Image ID", code(status?.imageID)],
      ["Container ID", code(status?.containerID)],
    ],
  };
}

function projection({ secret, configMap, serviceAccountToken: token, downwardAPI, ...rest }: core.VolumeProjection) {
  if (secret) return words("Secret", link("Secret", secret.name));
  if (configMap) return words("ConfigMap", link("ConfigMap", configMap.name));
  if (token) return words("a service account token for", `${token.expirationSeconds}s`, code(token.audience));
  return downwardAPI?.items?.map((it) => code(it.fieldRef?.fieldPath ?? it.resourceFieldRef?.resource)) ?? tree(rest);
}

function volume({ name, ...sources }: core.Volume, pod?: string): Value[] {
  const [type = "", settings] = Object.entries(sources)[0] ?? [];
  const { secret, configMap, persistentVolumeClaim: claim, projected, ephemeral } = sources;
  const linked = (kind: string, target: string | undefined, rest: object = {}): Value[] => {
    const facts = others(rest);
    return [name, kind, [link(kind, target), facts.length > 0 ? { facts } : ""]];
  };
  if (secret) return linked("Secret", secret.secretName, without(secret, "secretName", "defaultMode"));
  if (configMap) return linked("ConfigMap", configMap.name, without(configMap, "name", "defaultMode"));
  if (claim) return linked("PersistentVolumeClaim", claim.claimName, without(claim, "claimName"));
  if (ephemeral && pod) return linked("PersistentVolumeClaim", `${pod}-${name}`);
  if (projected) return [name, "Projected", projected.sources?.map(projection)];
  return [name, labelOf(type), others(settings).length > 0 ? tree(settings) : ""];
}

function toleration({ key, operator, value, effect, tolerationSeconds: seconds }: core.Toleration): Value {
  const taint = `${key ?? "*"}${operator === "Exists" ? "" : `=${value ?? ""}`}${effect ? `:${effect}` : ""}`;
  return words(code(taint), seconds === undefined ? "" : `for ${seconds}s`);
}

/** `pod` is unset for a template. */
export function podSpec(spec: core.PodSpec | undefined, pod?: core.Pod): Block[] {
  if (!spec) return [];
  const { containers, initContainers = [], ephemeralContainers = [], volumes = [], tolerations, ...rest } = spec;
  const { containerStatuses = [], initContainerStatuses = [], ephemeralContainerStatuses = [] } = pod?.status ?? {};
  const statuses = [...containerStatuses, ...initContainerStatuses, ...ephemeralContainerStatuses];
  const byName = new Map(statuses.map((it) => [it.name, it]));
  const described = (role: string) => (it: core.Container) => container(role, it, byName.get(it.name));
  const settings: Fact[] = [
    ["Service account", link("ServiceAccount", spec.serviceAccountName)],
    ["Image pull secrets", spec.imagePullSecrets?.map((it) => link("Secret", it.name))],
    ["Priority class", link("PriorityClass", spec.priorityClassName, { group: "scheduling.k8s.io" })],
    ["Runtime class", link("RuntimeClass", spec.runtimeClassName, { group: "node.k8s.io" })],
    ["Node selector", pairs(spec.nodeSelector).map(code)],
    ["Tolerations", tolerations?.map(toleration)],
  ];
  const shown = ["serviceAccount", "serviceAccountName", "imagePullSecrets", "nodeSelector"] as const;
  const status = pod?.status;
  return [
    ...initContainers.map(described("Init container")),
    ...containers.map(described("Container")),
    ...ephemeralContainers.map(described("Ephemeral container")),
    {
      title: "Volumes",
      columns: ["Name", "Type", "Source"],
      rows: volumes.map((it) => volume(it, pod?.metadata?.name)),
    },
    {
      title: pod ? "Scheduling and settings" : "Pod settings",
      facts: [
        ["Reason", status?.reason],
        ["Message", status?.message],
        ["Node", words(link("Node", spec.nodeName), status?.hostIP)],
        ["IPs", status?.podIPs?.map((it) => it.ip)],
        ["Started", tree(status?.startTime)],
        ["QoS class", status?.qosClass],
        ...settings,
        ...others(without(rest, ...shown, "nodeName", "priorityClassName", "runtimeClassName")),
      ],
    },
  ];
}

export const pod = (object: core.Pod): Block[] => podSpec(object.spec, object);
