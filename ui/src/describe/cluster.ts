// Nodes, quotas, limit ranges, CRDs and events. Pure.

import type { CustomResourceDefinition } from "kubernetes-types/apiextensions/v1";
import type * as core from "kubernetes-types/core/v1";
import type { Event as NewEvent } from "kubernetes-types/events/v1";
import { quantity } from "../format";
import { type Block, code, linkTo, others, tree, without, words } from "./model";

export function node({ spec, status }: core.Node): Block[] {
  const taint = ({ key, value, effect }: core.Taint) => code(`${key}${value ? `=${value}` : ""}:${effect}`);
  return [
    {
      title: "Spec",
      facts: [
        ["Taints", spec?.taints?.map(taint) ?? "none"],
        ["Addresses", status?.addresses?.map((it) => `${it.address} (${it.type})`)],
        ...others(without(spec, "taints", "podCIDR")),
      ],
    },
    { title: "System", facts: others(status?.nodeInfo) },
  ];
}

/** What the scheduler counts for a pod: its containers and sidecars, or its largest init step, and its overhead. */
export function demandOf({ spec }: core.Pod, side: "requests" | "limits", resource: string): number {
  const amountOf = (of?: { resources?: core.ResourceRequirements }) => quantity(of?.resources?.[side]?.[resource]) || 0;
  let [sidecars, initPeak] = [0, 0];
  for (const init of spec?.initContainers ?? []) {
    initPeak = Math.max(initPeak, sidecars + amountOf(init));
    if (init.restartPolicy === "Always") sidecars += amountOf(init);
  }
  const running = (spec?.containers ?? []).reduce((sum, it) => sum + amountOf(it), sidecars);
  const total = amountOf(spec as Parameters<typeof amountOf>[0]) || Math.max(running, initPeak);
  return total || side === "requests" ? total + (quantity(spec?.overhead?.[resource]) || 0) : 0;
}

export function quota({ spec, status }: core.ResourceQuota): Block[] {
  const rows = Object.entries(status?.hard ?? spec?.hard ?? {}).map(([name, hard]) => {
    const used = status?.used?.[name];
    return [name, words(used, quantity(used) >= quantity(hard) ? { badge: "Full", tone: "warn" } : ""), hard];
  });
  return [
    { title: "Quota", columns: ["Resource", "Used", "Hard"], rows },
    { title: "Scopes", facts: others(without(spec, "hard")) },
  ];
}

export function limitRange({ spec }: core.LimitRange): Block[] {
  const rows = (spec?.limits ?? []).flatMap((item) => {
    const lists = [item.min, item.max, item.defaultRequest, item.default, item.maxLimitRequestRatio];
    const names = new Set(lists.flatMap((list) => Object.keys(list ?? {})));
    return [...names].map((name) => [item.type, name, ...lists.map((list) => list?.[name])]);
  });
  const columns = ["Type", "Resource", "Min", "Max", "Default request", "Default limit", "Max limit/request"];
  return [{ title: "Limits", columns, rows }];
}

export function crd({ spec, status }: CustomResourceDefinition): Block[] {
  const rows = spec.versions.map((it) => [
    it.name,
    it.served,
    it.storage,
    Object.keys(it.subresources ?? {}),
    it.deprecated,
  ]);
  return [
    { title: "Versions", columns: ["Name", "Served", "Storage", "Subresources", "Deprecated"], rows },
    { title: "Spec", facts: [...others(without(spec, "versions")), ["Stored versions", status?.storedVersions]] },
  ];
}

/** Of either API group. */
export function event(it: Partial<core.Event & NewEvent>): Block[] {
  return [
    {
      title: "Event",
      facts: [
        ["Object", words(linkTo(it.involvedObject ?? it.regarding), (it.involvedObject ?? it.regarding)?.fieldPath)],
        ["Related", linkTo(it.related)],
        ["Message", it.message ?? it.note],
        ["Action", it.action],
        ["Count", it.series?.count ?? it.count ?? it.deprecatedCount],
        ["First seen", tree(it.firstTimestamp ?? it.eventTime)],
        ["Source", words(it.source?.component ?? it.reportingComponent ?? it.reportingController, it.source?.host)],
      ],
    },
  ];
}
