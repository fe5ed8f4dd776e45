// Links to the common kinds, then to custom resources and all the others by API group.

import { type Catalog, type Resource, titleOf } from "../api/resources";
import { listLink } from "../route";

const SECTIONS: Record<string, string[]> = {
  Cluster: ["nodes", "namespaces", "events"],
  Workloads: [
    "pods",
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "jobs.batch",
    "cronjobs.batch",
    "horizontalpodautoscalers.autoscaling",
  ],
  Network: ["services", "ingresses.networking.k8s.io", "networkpolicies.networking.k8s.io"],
  "Config and storage": ["configmaps", "secrets", "persistentvolumeclaims", "persistentvolumes"],
};
const COMMON = new Set(Object.values(SECTIONS).flat());
const isBuiltIn = (group: string) => !group.includes(".") || /^(?!gateway|snapshot).*\.k8s\.io$/.test(group);

interface Props {
  catalog?: Catalog;
  current: string;
  namespace: string;
}

export function Sidebar({ catalog, current, namespace }: Props) {
  const link = (it: Resource | undefined) =>
    it && (
      <a
        key={it.id}
        title={it.id}
        href={listLink(it.id, it.namespaced ? namespace : "")}
        aria-current={it.id === current ? "page" : undefined}
      >
        {titleOf(it)}
      </a>
    );
  const others = [...(catalog?.values() ?? [])].filter((it) => !COMMON.has(it.id));
  const groups = (builtIn: boolean) =>
    [...new Set(others.map((it) => it.group))]
      .filter((group) => isBuiltIn(group) === builtIn)
      .sort()
      .map((group) => (
        <details key={group} open={catalog?.get(current)?.group === group && !COMMON.has(current)}>
          <summary>{group || "core"}</summary>
          {others.filter((it) => it.group === group).map(link)}
        </details>
      ));
  const custom = groups(false);
  return (
    <nav class="side" aria-label="Kinds">
      <a href="#/" aria-current={current ? undefined : "page"}>
        Overview
      </a>
      {Object.entries(SECTIONS).map(([title, ids]) => (
        <div key={title}>
          <p>{title}</p>
          {ids.map((id) => link(catalog?.get(id)))}
        </div>
      ))}
      {custom.length > 0 && <p>Custom resources</p>}
      {custom}
      <p>Other kinds</p>
      {groups(true)}
    </nav>
  );
}
