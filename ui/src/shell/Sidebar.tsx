// Links to the common kinds, then to custom resources and all the others by API group. Only those that the user may list.

import { useAccess } from "../api/access";
import { type Catalog, type Resource, titleOf } from "../api/resources";
import { FLOW } from "../flow/Flow";
import { listLink } from "../state/route";
import { COMMON, isBuiltIn, SECTIONS, useScope } from "./kinds";

interface Props {
  catalog?: Catalog;
  current: string;
  namespace: string;
  home: string;
  onFollow: () => void;
}

export function Sidebar({ catalog, current, namespace, home, onFollow }: Props) {
  const scopeOf = useScope(home);
  const mayReadLogs = useAccess(namespace || home)("get", "", "pods/log");
  const listable = (it: Resource | undefined) => !!it && scopeOf(it) !== undefined;
  const link = (it: Resource | undefined) =>
    it && (
      <a
        key={it.id}
        title={it.id}
        href={listLink(it.id, it.namespaced ? scopeOf(it) || namespace : "")}
        aria-current={it.id === current ? "page" : undefined}
      >
        {titleOf(it)}
      </a>
    );
  const others = [...(catalog?.values() ?? [])].filter((it) => !COMMON.has(it.id) && listable(it));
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
  const [custom, builtIn] = [groups(false), groups(true)];
  const sections = Object.entries(SECTIONS)
    .map(([title, ids]) => ({ title, kinds: ids.map((id) => catalog?.get(id)).filter(listable) }))
    .filter(({ kinds }) => kinds.length > 0);
  return (
    <nav class="side" aria-label="Kinds" onClick={({ target }) => (target as Element).closest("a") && onFollow()}>
      <a href="#/" aria-current={current ? undefined : "page"}>
        Overview
      </a>
      <a href={listLink(FLOW, namespace)} aria-current={current === FLOW ? "page" : undefined}>
        Follow a request
      </a>
      {mayReadLogs && (
        <a href={listLink("logs", namespace || home)} aria-current={current === "logs" ? "page" : undefined}>
          Logs
        </a>
      )}
      {sections.map(({ title, kinds }) => (
        <div key={title}>
          <p>{title}</p>
          {kinds.map(link)}
        </div>
      ))}
      {custom.length > 0 && <p>Custom resources</p>}
      {custom}
      {builtIn.length > 0 && <p>Other kinds</p>}
      {builtIn}
    </nav>
  );
}
