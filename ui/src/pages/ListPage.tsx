// All objects of one kind, and actions on those that are selected.

import { useState } from "preact/hooks";
import { Actions } from "../actions/Actions";
import { useAccess } from "../api/access";
import { useLive } from "../api/live";
import { pathOf, type Resource, titleOf } from "../api/resources";
import { useUsageColumns } from "../api/usage";
import { listLink, readRoute, type Route } from "../state/route";
import { Namespaces } from "../widgets/Namespaces";
import { Table } from "../widgets/Table";

export function ListPage({ at, resource }: { at: Route; resource: Resource }) {
  const { id, group, plural, verbs } = resource;
  const namespace = resource.namespaced ? at.namespace : "";
  const live = useLive({ path: pathOf(resource, namespace), table: plural === "events" ? "full" : "metadata" });
  const usage = useUsageColumns(id, namespace, { isDue: live.rows.length > 0 });
  const access = useAccess(namespace);
  const may = (verb: string) => verbs.includes(verb) && plural !== "events" && access(verb, group, plural);
  const [wide, setWide] = useState(false);
  const setFilter = (filter: string) => {
    history.replaceState(null, "", listLink(id, namespace, filter));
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
          <Namespaces value={namespace} onChange={(it) => (location.hash = listLink(id, it, at.filter))} />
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
        {may("create") && id !== "nodes" && (
          <a class="button" href={listLink("create", namespace, id)} aria-label={`New ${resource.kind}`}>
            New
          </a>
        )}
      </header>
      {live.error?.status === 403 && resource.namespaced && !namespace && (
        <p>If your rights are limited to a namespace, enter its name above.</p>
      )}
      <Table
        key={namespace}
        resource={id}
        live={live}
        filter={at.filter}
        namespaces={resource.namespaced && !namespace}
        wide={wide}
        extras={usage}
        actions={
          may("delete") || may("patch")
            ? (objects, clear) => <Actions resource={resource} objects={objects} namespace={namespace} onDone={clear} />
            : undefined
        }
      />
    </div>
  );
}
