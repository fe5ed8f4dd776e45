// One object: its actions, and its tabs.

import type { Pod } from "kubernetes-types/core/v1";
import { Fragment } from "preact";
import { useState } from "preact/hooks";
import { Actions } from "../actions/Actions";
import { useAccess } from "../api/access";
import { useLive } from "../api/live";
import { type KubeObject, pathOf, type Resource, titleOf } from "../api/resources";
import { EditKey } from "../data/EditKey";
import type { KeyEdit } from "../data/values";
import { OwnNamespace } from "../describe/Blocks";
import { printable } from "../format";
import { Logs } from "../logs/Logs";
import { targetOf } from "../logs/search";
import { listLink, objectLink, type Route } from "../state/route";
import { Terminal } from "../terminal/Terminal";
import { Badge } from "../widgets/Badge";
import { Problem } from "../widgets/Problem";
import { podsOf } from "../workloads/workload";
import { useDraft } from "../yaml/drafts";
import { Editor } from "../yaml/Editor";
import { Summary } from "./Summary";

export function ObjectPage({ at, resource }: { at: Route; resource: Resource }) {
  const namespace = resource.namespaced ? at.namespace : "";
  const live = useLive({ path: pathOf(resource, namespace), name: at.name, table: "full" });
  const row = live.rows[0];
  const object: KubeObject | undefined = row?.object;
  // A confirmation or a shell must not pass to an object that is created again under this name.
  const uid = object?.metadata?.uid;
  // An edit outlasts the object, so that its text is not lost.
  const id = [resource.id, namespace, at.name].join("/");
  const draft = useDraft(id);
  const [keyEdit, setKeyEdit] = useState<KeyEdit>();
  const isPod = resource.id === "pods";
  const pods = object && podsOf(resource, object);
  const may = useAccess(namespace);
  const mayOnPods = (verb: string, subresource: string) =>
    may(verb, "", `pods/${subresource}`, isPod ? at.name : undefined);
  const hasLogs = (isPod || (pods && resource.id !== "nodes")) && mayOnPods("get", "log");
  const hasTerminal = isPod && mayOnPods("get", "exec") && mayOnPods("create", "exec");
  const target = targetOf(resource.id, at.name);
  const keptLogs = target && mayOnPods("get", "log") && listLink("logs", namespace, target);
  const isGone = !object && (live.error ? live.error.status === 404 : !live.loading);
  const leave = (verb: string) => {
    if (verb === "Delete") location.hash = listLink(resource.id, namespace);
  };
  const tabs = ["Summary", "YAML", ...(hasLogs ? ["Logs"] : []), ...(hasTerminal ? ["Terminal"] : [])];
  const tab = tabs.find((it) => it.toLowerCase() === at.tab) ?? "Summary";
  const hasEditor = object ? tab === "YAML" : !!draft && !live.loading;
  const edited = object ?? draft?.original;
  return (
    <div class={tab === "Summary" && !hasEditor ? "page" : "page fill"}>
      <header class="title">
        <div class="heading">
          <a href={listLink(resource.id, namespace)}>
            {titleOf(resource)}
            {namespace && ` in ${printable(namespace)}`}
          </a>
          <h1>
            {printable(at.name)} {object?.metadata?.deletionTimestamp && <Badge text="Terminating" />}
          </h1>
        </div>
        {object && <Actions key={uid} resource={resource} objects={[object]} namespace={namespace} onDone={leave} />}
      </header>
      <Problem error={live.error?.isTemporary && object ? undefined : live.error} />
      {!object && !live.error && !hasEditor && (
        <p class="empty">{live.loading ? "Loading…" : `This ${resource.kind} was deleted.`}</p>
      )}
      {isGone && keptLogs && (
        <p>
          <a href={keptLogs}>Search its kept logs</a>
        </p>
      )}
      {row && object && (
        <Fragment key={uid}>
          <nav class="tabs" aria-label="Views">
            {tabs.map((it) => (
              <a
                key={it}
                href={objectLink(resource.id, object, it.toLowerCase())}
                aria-current={it === tab ? "page" : undefined}
              >
                {it}
              </a>
            ))}
            {resource.id === "cronjobs.batch" && keptLogs && <a href={keptLogs}>Logs</a>}
          </nav>
          {tab === "Summary" && (
            <OwnNamespace.Provider value={namespace}>
              <Summary resource={resource} row={row} columns={live.columns} onEditKey={setKeyEdit} />
            </OwnNamespace.Provider>
          )}
          {tab === "Logs" && <Logs source={pods ?? { path: pathOf(resource, namespace), name: at.name }} />}
          {hasTerminal && <Terminal pod={object as Pod} isShown={tab === "Terminal"} />}
        </Fragment>
      )}
      {hasEditor && edited && <Editor id={id} resource={resource} object={edited} isGone={isGone} />}
      {keyEdit && (
        <EditKey
          resource={resource}
          edit={keyEdit}
          object={object}
          isGone={isGone}
          onClose={() => setKeyEdit(undefined)}
        />
      )}
    </div>
  );
}
