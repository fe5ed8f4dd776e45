// Creates or applies objects from YAML: typed, pasted, from files or from an example.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { create, isStored, type Outcome } from "../actions/create";
import { useAccess } from "../api/access";
import type { Catalog } from "../api/resources";
import { whenUserLeaves } from "../api/session";
import { plainTextKeys } from "../data/values";
import { Described } from "../describe/Blocks";
import { linkTo, type Value } from "../describe/model";
import { cellText } from "../format";
import type { Route } from "../state/route";
import { Store, useStore } from "../state/store";
import { Namespaces } from "../widgets/Namespaces";
import { Problem } from "../widgets/Problem";
import { useTask } from "../widgets/task";
import { CodeEditor } from "../yaml/CodeEditor";
import { MAX_BYTES, parseManifests } from "../yaml/documents";
import { type Draft, isUnsaved, newDraft, withText } from "../yaml/draft";
import { exampleOf, EXAMPLES } from "../yaml/examples";
import { PlainText } from "../yaml/PlainText";

const TONES = { Created: "good", Updated: "good", Valid: "good", "Not checked": "warn", Refused: "bad" } as const;

/** It outlasts a visit to another page. */
const draft = new Store(newDraft("default"));
const update = (change: Partial<Draft>) => draft.set({ ...draft.value, ...change });
const discard = () => draft.set(newDraft("default"));
addEventListener("beforeunload", (event) => isUnsaved(draft.value) && event.preventDefault());
whenUserLeaves(discard);

function rowOf(outcome: Outcome): Value[] {
  const { state, messages } = outcome;
  const { apiVersion, kind, metadata } = outcome.object;
  const [name, namespace] = [cellText(metadata?.name ?? metadata?.generateName), cellText(metadata?.namespace)];
  const object = isStored(outcome) ? linkTo({ apiVersion, kind, name, namespace }) : `${kind}/${name}`;
  return [object, namespace, { badge: state, tone: TONES[state] }, messages];
}

/** The route's filter names the resource whose example is shown first. */
export function CreatePage({ at, catalog }: { at: Route; catalog: Catalog }) {
  const { text, namespace, sent, outcomes } = useStore(draft);
  const [suspects, setSuspects] = useState<string[]>([]);
  const [isBinary, setBinary] = useState(false);
  const [mayUpdate, setMayUpdate] = useState(false);
  const task = useTask();
  const may = useAccess(namespace);
  const files = useRef<HTMLInputElement>(null);
  const abort = useRef(new AbortController());
  const example = catalog.get(at.filter);
  const first = useRef(newDraft(at.namespace || "default", example && exampleOf(example)));
  useLayoutEffect(() => {
    const leaving = abort.current;
    if (!isUnsaved(draft.value)) draft.set(first.current);
    return () => {
      leaving.abort();
      if (!isUnsaved(draft.value)) discard();
    };
  }, []);

  const open = async (chosen: File[]) => {
    if (chosen.reduce((sum, it) => sum + it.size, 0) > MAX_BYTES) throw new Error("A file may have at most 3 MiB.");
    const decode = async (file: File) => {
      try {
        return new TextDecoder("utf-8", { fatal: true }).decode(await file.arrayBuffer()).replace(/\r\n?/g, "\n");
      } catch {
        throw new Error(`${file.name} is not UTF-8 text.`);
      }
    };
    const texts = await Promise.all(chosen.map(decode));
    if (texts.length > 0) draft.set(withText(draft.value, texts.join("\n---\n"), "file"));
  };
  const submit = async (isDryRun: boolean) => {
    const manifests = parseManifests(text);
    const plain = manifests.flatMap((it) => plainTextKeys(it.object));
    const isAccepted = isBinary && plain.every((key) => suspects.includes(key));
    setSuspects(plain);
    setBinary(isAccepted);
    if (plain.length > 0 && !isAccepted) return;
    // After a partial failure, the corrected text is sent again without what already exists.
    const done = draft.value.created;
    const results: Outcome[] = [];
    update({ sent: text });
    const { signal } = abort.current;
    for (const manifest of manifests) {
      const isSame = ({ manifest: { body }, object: { metadata } }: Outcome) =>
        body.trim() === manifest.body.trim() &&
        (!metadata?.namespace || metadata.namespace === (manifest.object.metadata?.namespace || namespace));
      const isApplied = mayUpdate && manifest.object.metadata?.name;
      const known = isApplied ? undefined : done.find(isSame);
      const outcome = known ?? (await create(manifest, results, { catalog, namespace, isDryRun, mayUpdate, signal }));
      // The draft was discarded meanwhile.
      if (draft.value.sent !== text) return;
      if (!known && isStored(outcome)) update({ created: [...draft.value.created, outcome] });
      if (signal.aborted && !isStored(outcome)) return;
      results.push(outcome);
      update({ outcomes: [...results] });
      if (signal.aborted) return;
    }
    if (results.every(isStored)) update({ settled: text, created: [] });
  };
  const examples = Object.keys(EXAMPLES)
    .flatMap((id) => catalog.get(id) ?? [])
    .filter((it) => may("create", it.group, it.plural));

  return (
    <div class="page fill">
      <header class="title">
        <h1>Create from YAML</h1>
        <Namespaces required value={namespace} onChange={(chosen) => update({ namespace: chosen })} />
        <select
          aria-label="Example"
          value=""
          onChange={({ currentTarget }) => {
            const resource = catalog.get(currentTarget.value);
            if (resource) draft.set(withText(draft.value, exampleOf(resource), "example"));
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
      <CodeEditor text={text} onChange={(typed) => update({ text: typed })} />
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
          {mayUpdate ? "Apply" : "Create"}
        </button>
        <button aria-disabled={task.busy} onClick={() => task.run(() => submit(true))}>
          Dry run
        </button>
        <label>
          <input type="checkbox" checked={mayUpdate} onChange={(event) => setMayUpdate(event.currentTarget.checked)} />{" "}
          Update existing objects
        </label>
        <span class="muted">Separate objects with ---. Those without a namespace go into {cellText(namespace)}.</span>
      </div>
    </div>
  );
}
