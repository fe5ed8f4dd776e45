// All objects of one kind.

import { useState } from "preact/hooks";
import { useLive } from "../api/live";
import { useRequest } from "../api/poll";
import { type KubeObject, pathOf, type Resource, titleOf } from "../api/resources";
import { listLink, readRoute, type Route } from "../route";
import { Table } from "../widgets/Table";

export function ListPage({ at, resource }: { at: Route; resource: Resource }) {
  const namespace = resource.namespaced ? at.namespace : "";
  const live = useLive({
    path: pathOf(resource, namespace),
    table: resource.plural === "events" ? "full" : "metadata",
  });
  const [wide, setWide] = useState(false);
  const setFilter = (filter: string) => {
    history.replaceState(null, "", listLink(resource.id, namespace, filter));
    readRoute();
  };
  const enterTable = (event: KeyboardEvent) => {
    if (event.key !== "ArrowDown" && event.key !== "Enter") return;
    event.preventDefault();
    document.querySelector<HTMLElement>("main tbody a")?.focus();
  };
  return (
    <div class="page fill">
      <header class="title">
        <h1>
          {titleOf(resource)}{" "}
          <span class="muted">{live.rows.length.toLocaleString("en") + (live.loading ? "…" : "")}</span>
        </h1>
        {resource.namespaced && (
          <Namespaces value={namespace} onChange={(it) => (location.hash = listLink(resource.id, it, at.filter))} />
        )}
        <input
          type="search"
          aria-label="Filter"
          placeholder="Filter: text or label=value"
          value={at.filter}
          onInput={(event) => setFilter(event.currentTarget.value)}
          onKeyDown={enterTable}
        />
        <label class="check">
          <input type="checkbox" checked={wide} onChange={() => setWide(!wide)} /> All columns
        </label>
      </header>
      {live.error?.status === 403 && resource.namespaced && !namespace && (
        <p>If your rights are limited to a namespace, enter its name above.</p>
      )}
      <Table
        resource={resource.id}
        live={live}
        filter={at.filter}
        namespaces={resource.namespaced && !namespace}
        wide={wide}
      />
    </div>
  );
}

/** A text field for users who may not list namespaces. */
function Namespaces({ value, onChange }: { value: string; onChange: (namespace: string) => void }) {
  const { data, error } = useRequest<{ items: KubeObject[] }>("/api/v1/namespaces", 30, { limit: "2000" });
  if (error && !data) {
    return (
      <input
        aria-label="Namespace"
        placeholder="Namespace"
        defaultValue={value}
        onChange={(event) => onChange(event.currentTarget.value.trim())}
      />
    );
  }
  const names = new Set(["", value, ...(data?.items ?? []).map((it) => it.metadata?.name ?? "")]);
  return (
    <select aria-label="Namespace" value={value} onChange={(event) => onChange(event.currentTarget.value)}>
      {[...names].sort().map((it) => (
        <option key={it} value={it}>
          {it || "All namespaces"}
        </option>
      ))}
    </select>
  );
}
