// Creates objects from YAML: typed, pasted, from files or from an example.

import { useEffect, useRef, useState } from "preact/hooks";
import { create, type Outcome } from "../actions/create";
import { useAccess } from "../api/access";
import { credentials } from "../api/credentials";
import type { Catalog } from "../api/resources";
import { session } from "../api/session";
import { plainTextKeys } from "../data/values";
import { Described } from "../describe/Blocks";
import { linkTo, type Value } from "../describe/model";
import { cellText } from "../format";
import type { Route } from "../route";
import { Store, useStore } from "../store";
import { Namespaces } from "../widgets/Namespaces";
import { Problem } from "../widgets/Problem";
import { useTask } from "../widgets/task";
import { CodeEditor } from "../yaml/CodeEditor";
import { MAX_BYTES, parseManifests } from "../yaml/documents";
import { exampleOf, EXAMPLES } from "../yaml/examples";
import { PlainText } from "../yaml/PlainText";

const TONES = { Created: "good", Valid: "good", "Not checked": "warn", Refused: "bad" } as const;

/** It outlasts a visit to another page. `settled` is a text whose loss costs nothing: an example, or what was created. */
const draft = new Store({ text: "", settled: "" });
const isUnsaved = () => draft.value.text.trim() !== draft.value.settled.trim();
const settle = (text: string) => draft.set({ text, settled: text });
addEventListener("beforeunload", (event) => isUnsaved() && event.preventDefault());
session.subscribe(() => session.value.state === "out" && !credentials.value && settle(""));

function rowOf({ state, object: { apiVersion, kind, metadata }, messages }: Outcome): Value[] {
  const [name, namespace] = [cellText(metadata?.name ?? metadata?.generateName), cellText(metadata?.namespace)];
  const object = state === "Created" ? linkTo({ apiVersion, kind, name, namespace }) : `${kind}/${name}`;
  return [object, namespace, { badge: state, tone: TONES[state] }, messages];
}

/** The route's filter names the resource whose example is shown first. */
export function CreatePage({ at, catalog }: { at: Route; catalog: Catalog }) {
  const { text } = useStore(draft);
  const [namespace, setNamespace] = useState(at.namespace || "default");
  const [outcomes, setOutcomes] = useState<Outcome[]>([]);
  const [sent, setSent] = useState("");
  const [suspects, setSuspects] = useState<string[]>([]);
  const [isBinary, setBinary] = useState(false);
  const task = useTask();
  const may = useAccess(namespace);
  const files = useRef<HTMLInputElement>(null);
  const abort = useRef(new AbortController());
  const first = useRef(catalog.get(at.filter));
  useEffect(() => {
    const leaving = abort.current;
    if (!isUnsaved()) settle(first.current ? exampleOf(first.current) : "");
    return () => {
      leaving.abort();
      if (!isUnsaved()) settle("");
    };
  }, []);

  const add = (more: string) => {
    if (isUnsaved()) draft.set({ ...draft.value, text: `${draft.value.text.trimEnd()}\n---\n${more}` });
    else settle(more);
  };
  const open = async (chosen: File[]) => {
    if (chosen.reduce((sum, it) => sum + it.size, 0) > MAX_BYTES) throw new Error("A file may have at most 3 MiB.");
    const decode = async (file: File) => {
      try {
        return new TextDecoder("utf-8", { fatal: true }).decode(await file.arrayBuffer()).replace(/\r\n?/g, "\n");
      } catch {
        throw new Error(`${file.name} is not UTF-8 text.`);
      }
    };
    add((await Promise.all(chosen.map(decode))).join("\n---\n"));
  };
  const submit = async (isDryRun: boolean) => {
    const manifests = parseManifests(text);
    const plain = manifests.flatMap((it) => plainTextKeys(it.object));
    const isAccepted = isBinary && plain.every((key) => suspects.includes(key));
    setSuspects(plain);
    setBinary(isAccepted);
    if (plain.length > 0 && !isAccepted) return;
    // After a partial failure, the corrected text is sent again without what already exists.
    const isRetry = outcomes.some((it) => it.state !== "Created");
    const done = isRetry ? outcomes.filter((it) => it.state === "Created") : [];
    const results: Outcome[] = [];
    setSent(text);
    const { signal } = abort.current;
    for (const manifest of manifests) {
      const isSame = ({ manifest: { body }, object: { metadata } }: Outcome) =>
        body.trim() === manifest.body.trim() &&
        (!metadata?.namespace || metadata.namespace === (manifest.object.metadata?.namespace || namespace));
      results.push(done.find(isSame) ?? (await create(manifest, results, { catalog, namespace, isDryRun, signal })));
      if (signal.aborted) return;
      setOutcomes([...results]);
    }
    if (results.every((it) => it.state === "Created")) draft.set({ ...draft.value, settled: text });
  };
  const examples = Object.keys(EXAMPLES)
    .flatMap((id) => catalog.get(id) ?? [])
    .filter((it) => may("create", it.group, it.plural));

  return (
    <div class="page fill">
      <header class="title">
        <h1>Create from YAML</h1>
        <Namespaces required value={namespace} onChange={setNamespace} />
        <select
          aria-label="Example"
          value=""
          onChange={({ currentTarget }) => {
            const resource = catalog.get(currentTarget.value);
            if (resource) add(exampleOf(resource));
            currentTarget.value = "";
          }}
        >
          <option value="">Add an example…</option>
          {examples.map((it) => (
            <option key={it.id} value={it.id}>
              {it.kind}
            </option>
          ))}
        </select>
        <button onClick={() => files.current?.click()}>Open files…</button>
        <input
          ref={files}
          hidden
          multiple
          type="file"
          accept=".yaml,.yml,.json"
          onChange={({ currentTarget }) => {
            const chosen = [...(currentTarget.files ?? [])];
            currentTarget.value = "";
            task.run(() => open(chosen));
          }}
        />
      </header>
      <CodeEditor text={text} onChange={(typed) => draft.set({ ...draft.value, text: typed })} />
      <Problem error={task.error} />
      <PlainText keys={suspects} accepted={isBinary} onAccept={setBinary} />
      {outcomes.length > 0 && !task.error && (
        <div class="outcomes" aria-live="polite">
          <Described
            block={{
              title: "Results",
              note: sent === text ? "" : "before the last edit",
              columns: ["Object", "Namespace", "Result", "Message"],
              rows: outcomes.map(rowOf),
            }}
          />
        </div>
      )}
      <div class="toolbar">
        <button class="primary" aria-disabled={task.busy} onClick={() => task.run(() => submit(false))}>
          Create
        </button>
        <button aria-disabled={task.busy} onClick={() => task.run(() => submit(true))}>
          Dry run
        </button>
        <span class="muted">Separate objects with ---. Those without a namespace go into {cellText(namespace)}.</span>
      </div>
    </div>
  );
}
