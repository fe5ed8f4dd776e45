// Findings about what workloads depend on: nodes, claims and routes. Pure.

import type { Event, Node, PersistentVolumeClaim, Service } from "kubernetes-types/core/v1";
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import { abridged, resolve, SERVICE_LABEL } from "../flow/backend";
import { type Route, ROUTE_KINDS } from "../flow/routes";
import { age, count } from "../format";
import { lastSeen } from "../widgets/fields";
import { type Finding, GRACE_MS, referenceTo, since } from "./finding";

export function nodeFindings(nodes: Node[], now: number): Finding[] {
  return nodes.flatMap((node): Finding[] => {
    const about = referenceTo("nodes", "Node", node);
    const conditions = node.status?.conditions ?? [];
    const ready = conditions.find((it) => it.type === "Ready");
    const fix = { label: "Open the node", to: about };
    if (ready?.status !== "True") {
      const extent = ready?.lastTransitionTime && `for ${age(ready.lastTransitionTime, now)}`;
      return [
        {
          tone: "bad",
          about,
          reason: "NotReady",
          extent,
          cause: ready?.message ?? "It has never reported its status.",
          fix,
        },
      ];
    }
    const pressure = conditions.find((it) => /Pressure$|^NetworkUnavailable$/.test(it.type) && it.status === "True");
    return pressure ? [{ tone: "warn", about, reason: pressure.type, cause: pressure.message ?? "", fix }] : [];
  });
}

/** By the UID of their objects. */
export function newestEvents(events: Event[]): Map<string | undefined, Event> {
  return new Map(
    events.toSorted((a, b) => lastSeen(a).localeCompare(lastSeen(b))).map((it) => [it.involvedObject.uid, it]),
  );
}

export function claimFindings(claims: PersistentVolumeClaim[], events: Event[], now: number): Finding[] {
  const newest = newestEvents(events);
  return claims.flatMap((claim): Finding[] => {
    const [phase, event] = [claim.status?.phase, newest.get(claim.metadata?.uid)];
    const about = referenceTo("persistentvolumeclaims", "PersistentVolumeClaim", claim);
    const base = { about, fix: { label: "Open the claim", to: about } };
    if (phase === "Lost")
      return [
        { ...base, tone: "bad", reason: "Lost", cause: `Its volume ${claim.spec?.volumeName} no longer exists.` },
      ];
    // Such a claim is bound when a pod uses it, and that pod has its own row if it cannot be scheduled.
    if (phase === "Bound" || claim.metadata?.deletionTimestamp || event?.reason?.startsWith("WaitFor")) return [];
    const hasFailed = event?.type === "Warning" || event?.reason === "FailedBinding";
    if (!hasFailed && since(claim.metadata?.creationTimestamp, now) < GRACE_MS) return [];
    const cause =
      event?.message ?? `No volume is bound to it. Its storage class is ${claim.spec?.storageClassName || "not set"}.`;
    return [{ ...base, tone: hasFailed ? "bad" : "warn", reason: "Unbound", cause }];
  });
}

/** `namespace` is where the Services were listed; empty for all. */
export function routeFindings(
  routes: Route[],
  services: Service[],
  slices: EndpointSlice[],
  namespace: string,
  now: number,
): Finding[] {
  const byName = new Map(services.map((it) => [`${it.metadata?.namespace}/${it.metadata?.name}`, it]));
  const ofService = new Map<string, EndpointSlice[]>();
  for (const slice of slices.map(abridged)) {
    const key = `${slice.metadata?.namespace}/${slice.metadata?.labels?.[SERVICE_LABEL]}`;
    if (!ofService.get(key)?.push(slice)) ofService.set(key, [slice]);
  }
  const problems = new Map<string, ReturnType<typeof resolve>["problem"]>();
  return routes.flatMap((route): Finding[] => {
    const about = referenceTo(ROUTE_KINDS[route.kind], route.kind, route.object);
    const broken = route.rules.flatMap((rule) => {
      const { backend } = rule;
      if (namespace && backend.namespace !== namespace) return [];
      const key = `${backend.namespace}/${backend.service}`;
      const port = `${key}:${backend.port}`;
      if (!problems.has(port)) problems.set(port, resolve(backend, byName.get(key), ofService.get(key) ?? []).problem);
      const problem = problems.get(port);
      return problem ? [{ ...problem, rule }] : [];
    });
    const fix = { label: "Follow the request", to: about };
    const [first] = broken;
    if (first) {
      const extent = route.rules.length > 1 ? `${broken.length} of ${count(route.rules.length, "backend")}` : undefined;
      const target = [first.rule.hosts[0], first.rule.match].join(first.rule.match.startsWith("/") ? "" : " ");
      return [
        {
          tone: "bad",
          about,
          reason: first.reason,
          extent,
          cause: `${first.message} Requests for ${target} fail.`,
          fix,
        },
      ];
    }
    const isSettled = since(route.object.metadata?.creationTimestamp, now) > GRACE_MS;
    return route.problem && isSettled ? [{ tone: "warn", about, reason: "NotServed", cause: route.problem, fix }] : [];
  });
}
