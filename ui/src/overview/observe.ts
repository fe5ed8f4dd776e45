// Follows what the findings are made of. Pods come as table rows, which are a fraction of their size.

import type { CronJob, Job } from "kubernetes-types/batch/v1";
import type { Event, Node, PersistentVolumeClaim, Service } from "kubernetes-types/core/v1";
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import { useEffect, useMemo, useState } from "preact/hooks";
import { review } from "../api/access";
import type { ApiError } from "../api/client";
import { type Readable, useReadable, useRequestIf } from "../api/readable";
import { type Catalog, type KubeObject, pathOf, PODS } from "../api/resources";
import { useRoutes } from "../flow/useRoutes";
import {
  type Certificate,
  clusterFindings,
  type DoctorFinding,
  frontendFindings,
  secretFindings,
} from "./certificates";
import { type Finding, ranked } from "./finding";
import { claimFindings, nodeFindings, routeFindings } from "./infrastructure";
import { PodClock, podFindings, type PodRow } from "./pods";
import { workloadFindings } from "./workloads";

/** Grace periods end without any event. */
const RECHECK_MS = 5000;

export interface Observed {
  findings: Finding[];
  loading: boolean;
  error?: ApiError;
  /** The kinds that the user may not list. */
  unchecked: string[];
  pending: Readable<KubeObject>;
  running: Readable<KubeObject>;
  nodes: Readable<Node>;
}

function useStamped(pods: Readable<KubeObject>, phase: PodRow["phase"]): PodRow[] {
  const [clock] = useState(() => new PodClock(phase));
  return useMemo(() => clock.stamp(pods), [clock, pods]);
}

function useNow(): number {
  const [now, setNow] = useState(Date.now());
  useEffect(() => {
    const timer = setInterval(() => document.hidden || setNow(Date.now()), RECHECK_MS);
    return () => clearInterval(timer);
  }, []);
  return now;
}

function useWorkloadFindings(catalog: Catalog, namespace: string, now: number) {
  const inPhase = (phase: string) => ({ fieldSelector: `status.phase=${phase}`, table: "metadata" }) as const;
  const pending = useReadable(catalog.get("pods"), namespace, inPhase("Pending"));
  const running = useReadable(catalog.get("pods"), namespace, inPhase("Running"));
  const failed = useReadable(catalog.get("pods"), namespace, inPhase("Failed"));
  const Deployments = useReadable(catalog.get("deployments.apps"), namespace);
  const StatefulSets = useReadable(catalog.get("statefulsets.apps"), namespace);
  const DaemonSets = useReadable(catalog.get("daemonsets.apps"), namespace);
  const Jobs = useReadable<Job>(catalog.get("jobs.batch"), namespace);
  const CronJobs = useReadable<CronJob>(catalog.get("cronjobs.batch"), namespace);
  const runningRows = useStamped(running, "Running");
  const pendingRows = useStamped(pending, "Pending");
  const failedRows = useStamped(failed, "Failed");
  const pods = useMemo(
    () => podFindings([...runningRows, ...pendingRows, ...failedRows], now),
    [runningRows, pendingRows, failedRows, now],
  );
  const isLoading = pending.loading || running.loading;
  const findings = useMemo(() => {
    const all = {
      Deployment: Deployments.objects,
      StatefulSet: StatefulSets.objects,
      DaemonSet: DaemonSets.objects,
      Job: CronJobs.loading ? [] : Jobs.objects,
      CronJob: CronJobs.objects,
    };
    // Its pods may yet explain it.
    return workloadFindings(all, pods, now).filter((it) => !isLoading || it.reason !== "Unavailable");
  }, [Deployments, StatefulSets, DaemonSets, Jobs, CronJobs, pods, isLoading, now]);
  return {
    findings,
    pending,
    running,
    failed,
    lists: { Pods: running, Deployments, StatefulSets, DaemonSets, Jobs, CronJobs },
  };
}

function useNetworkFindings(catalog: Catalog, namespace: string, now: number) {
  const { routes, lists } = useRoutes(catalog, namespace);
  const ifRouted = (id: string) => (routes.length > 0 ? catalog.get(id) : undefined);
  const Services = useReadable<Service>(ifRouted("services"), namespace);
  const EndpointSlices = useReadable<EndpointSlice>(ifRouted("endpointslices.discovery.k8s.io"), namespace);
  const Gateways = useReadable(catalog.get("gateways.gateway.networking.k8s.io"), namespace);
  const ofIngresses = useReadable<Event>(ifRouted("events"), namespace, {
    fieldSelector: "involvedObject.kind=Ingress",
  });
  const ofGateways = useReadable<Event>(Gateways.rows.length > 0 ? catalog.get("events") : undefined, namespace, {
    fieldSelector: "involvedObject.kind=Gateway",
  });
  const mayListSecrets = review(namespace, { verb: "list", group: "", resource: "secrets" });
  // A server of an earlier release ignores `report`, and the selector keeps it from sending Secrets instead.
  const query = { report: "certificates", fieldSelector: "type=caravel.io/none" };
  const report = useRequestIf<{ certificates?: Certificate[] }>(
    mayListSecrets,
    pathOf({ ...PODS, plural: "secrets" }, namespace),
    60,
    query,
  );
  const findings = useMemo(() => {
    const certificates = report.data?.certificates ?? [];
    const uids = new Set([...lists.Ingress.objects, ...Gateways.objects].map((it) => it.metadata?.uid));
    return [
      ...(Services.isComplete && EndpointSlices.isComplete
        ? routeFindings(routes, Services.objects, EndpointSlices.objects, namespace, now)
        : []),
      ...secretFindings(certificates, now),
      ...frontendFindings([...ofIngresses.objects, ...ofGateways.objects], (uid) => uids.has(uid), certificates, now),
    ];
  }, [routes, lists, Services, EndpointSlices, Gateways, ofIngresses, ofGateways, report.data, namespace, now]);
  const secrets = {
    loading: !!mayListSecrets && !report.data && !report.error,
    error: report.error,
    isForbidden: mayListSecrets === false,
  };
  const { Ingress: Ingresses, HTTPRoute: HTTPRoutes, GRPCRoute: GRPCRoutes } = lists;
  return { findings, lists: { Ingresses, HTTPRoutes, GRPCRoutes, Services, EndpointSlices, "TLS Secrets": secrets } };
}

export function useFindings(catalog: Catalog, namespace: string): Observed {
  const now = useNow();
  const workloads = useWorkloadFindings(catalog, namespace, now);
  const network = useNetworkFindings(catalog, namespace, now);
  const nodes = useReadable<Node>(catalog.get("nodes"), "");
  const claims = useReadable<PersistentVolumeClaim>(catalog.get("persistentvolumeclaims"), namespace);
  const hasUnbound = claims.objects.some((it) => it.status?.phase !== "Bound");
  const events = useReadable<Event>(hasUnbound ? catalog.get("events") : undefined, namespace, {
    fieldSelector: "involvedObject.kind=PersistentVolumeClaim",
  });
  const mayDiagnose = !namespace && review("", { verb: "get", path: "/caravel/doctor" });
  const doctor = useRequestIf<{ findings: DoctorFinding[] }>(mayDiagnose, "/caravel/doctor", 30);
  const findings = useMemo(
    () =>
      ranked([
        ...nodeFindings(nodes.objects, now),
        ...clusterFindings(doctor.data?.findings ?? []),
        ...workloads.findings,
        ...(events.loading ? [] : claimFindings(claims.objects, events.objects, now)),
        ...network.findings,
      ]),
    [nodes, doctor.data, workloads.findings, claims, events, network.findings, now],
  );
  const named = { ...workloads.lists, PersistentVolumeClaims: claims, ...network.lists };
  const lists = [...Object.values(named), workloads.pending, workloads.failed, nodes, events];
  return {
    findings,
    loading: lists.some((it) => it.loading),
    error: lists.find((it) => it.error)?.error,
    unchecked: Object.entries(named).flatMap(([kind, it]) => (it.isForbidden ? [kind] : [])),
    pending: workloads.pending,
    running: workloads.running,
    nodes,
  };
}
