// Shows an object as YAML and edits it. Nothing is saved before a server-side dry run has shown what would change.

import { useState } from "preact/hooks";
import { useAccess } from "../api/access";
import { request } from "../api/client";
import { type KubeObject, lossOf, pathTo, type Resource } from "../api/resources";
import { useShown } from "../data/shown";
import { conceal, hasValues, HIDDEN, plainTextKeys, restore } from "../data/values";
import { printable } from "../format";
import { Problem } from "../widgets/Problem";
import { useTask } from "../widgets/task";
import { Changes } from "./Changes";
import { CodeEditor } from "./CodeEditor";
import { type Manifest, parseManifests, updateOf, withStoredValues } from "./documents";
import { changeDraft, type Draft, useDraft } from "./drafts";
import { difference, editablePart, hasUnsafeInteger, toYaml } from "./manifest";
import { PlainText } from "./PlainText";

interface Props {
  /** Of the draft. */
  id: string;
  resource: Resource;
  /** The draft's original, if the object was deleted or cannot be read. */
  object: KubeObject;
  isGone: boolean;
}

function parseOne(text: string): Manifest {
  const [manifest, ...more] = parseManifests(text);
  if (!manifest || more.length > 0) throw new Error("The text must be one object.");
  return manifest;
}

function checkIntegers(object: KubeObject): void {
  if (hasUnsafeInteger(object))
    throw new Error("This object has an integer that a browser would round. Use kubectl edit.");
}

/** The draft of a Secret or ConfigMap, with the values that it left hidden. */
function withValues({ text, original }: Draft): Manifest {
  const manifest = parseOne(text);
  return { object: restore(manifest.object, original), body: withStoredValues(manifest, original) };
}

export function Editor({ id, resource, object, isGone }: Props) {
  const { namespace, name } = object.metadata ?? {};
  const draft = useDraft(id);
  const setDraft = (it: Draft | undefined) => changeDraft(id, () => it);
  const [isResumed, setResumed] = useState(!!draft);
  const task = useTask();
  const [shown, setShown] = useShown(object);
  const [suspects, setSuspects] = useState<string[]>([]);
  const [isBinary, setBinary] = useState(false);
  const mayEdit = useAccess(namespace)("update", resource.group, resource.plural, name);
  const hasStatus = resource.subresources.includes("status");
  const editable = (it: KubeObject) => editablePart(it, hasStatus);
  const visible = (it: KubeObject, before = it) => (shown ? it : conceal(it, before));

  const submit = async (edited: Draft, isDryRun: boolean) => {
    const { original } = edited;
    const manifest = hasValues(original) ? withValues(edited) : parseOne(edited.text);
    const plain = plainTextKeys(manifest.object, original);
    const isAccepted = isBinary && plain.every((key) => suspects.includes(key));
    setSuspects(plain);
    setBinary(isAccepted);
    if (plain.length > 0 && !isAccepted) return;
    const path = pathTo(resource, original);
    const before = await request<KubeObject>(path);
    const replaced = lossOf(original, before);
    if (replaced) throw replaced;
    checkIntegers(before);
    const body = updateOf(manifest, original, before, hasStatus);
    const query = { dryRun: isDryRun ? "All" : undefined, fieldValidation: "Strict" };
    const warnings: string[] = [];
    const after = await request<KubeObject>(path, {
      method: "PUT",
      contentType: "application/yaml",
      body,
      query,
      onWarning: (it) => warnings.push(it),
    });
    const result = isDryRun ? { ...edited, preview: { before, after, warnings } } : undefined;
    // The user may have typed more during the requests.
    changeDraft(id, (now) => (now?.text === edited.text ? result : now));
  };
  const button = (label: string, act: () => Promise<void> | void, primary = false) => (
    <button class={primary ? "primary" : ""} aria-disabled={task.busy} onClick={() => task.run(act)}>
      {label}
    </button>
  );
  const edit = () => {
    checkIntegers(object);
    const start = toYaml(visible(object));
    setSuspects([]);
    setResumed(false);
    setDraft({ original: object, start, text: start, isRevealed: shown });
  };

  const loss = draft && lossOf(draft.original, isGone ? undefined : object);
  const preview = loss ? undefined : draft?.preview;
  // A draft from an earlier visit may hold values that were typed then.
  const isCovered = draft && !preview && hasValues(object) && !shown && (draft.isRevealed || isResumed);
  const isTyping = draft && !preview && !isCovered;
  return (
    <>
      <div class="toolbar">
        {!draft && mayEdit && resource.verbs.includes("update") && button("Edit", edit)}
        {isTyping && !loss && button("Preview changes", () => submit(draft, true), true)}
        {draft && preview && button("Apply", () => submit(draft, false), true)}
        {draft && preview && button("Keep editing", () => setDraft({ ...draft, preview: undefined }))}
        {draft && button("Cancel", () => setDraft(undefined))}
        {hasValues(object) && !isTyping && button(shown ? "Hide values" : "Show values", () => setShown(!shown))}
        {isTyping && !loss && hasValues(object) && draft.text.includes(HIDDEN) && (
          <span class="muted">A value that you leave as {HIDDEN} is kept.</span>
        )}
        {preview && (
          <span class="muted">The server's dry run, with its defaults and admission. Nothing is saved yet.</span>
        )}
      </div>
      <Problem error={loss ?? task.error} />
      {isTyping && <PlainText keys={suspects} accepted={isBinary} onAccept={setBinary} />}
      {preview?.warnings.map((it) => (
        <p key={it} class="problem warning">
          {printable(it)}
        </p>
      ))}
      {preview ? (
        <Changes
          lines={difference(editable(visible(preview.before)), editable(visible(preview.after, preview.before)))}
        />
      ) : isCovered ? (
        <p class="empty">You have an unsaved edit. Show the values to continue it.</p>
      ) : (
        <CodeEditor
          text={draft?.text ?? toYaml(visible(object))}
          onChange={draft && ((text) => setDraft({ ...draft, text }))}
        />
      )}
    </>
  );
}
