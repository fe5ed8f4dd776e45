// Shows an object as YAML and edits it. Nothing is saved before a server-side dry run has shown what would change.

import { useState } from "preact/hooks";
import { useAccess } from "../api/access";
import { request } from "../api/client";
import { credentials } from "../api/credentials";
import { type KubeObject, pathTo, type Resource } from "../api/resources";
import { session } from "../api/session";
import { useShown } from "../data/shown";
import { conceal, hasValues, HIDDEN, plainTextKeys, restore } from "../data/values";
import { printable } from "../format";
import { Problem } from "../widgets/Problem";
import { useTask } from "../widgets/task";
import { Changes } from "./Changes";
import { CodeEditor } from "./CodeEditor";
import { type Manifest, parseManifests, updateOf, withStoredValues } from "./documents";
import { difference, editablePart, hasUnsafeInteger, toYaml } from "./manifest";
import { PlainText } from "./PlainText";

interface Draft {
  original: KubeObject;
  /** The text that the edit began with. */
  start: string;
  text: string;
  /** It began while the values were shown. */
  isRevealed: boolean;
  preview?: { before: KubeObject; after: KubeObject; warnings: string[] };
}

/** By UID. They outlast a visit to another page. */
const drafts = new Map<string, Draft>();
addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some((it) => it.text !== it.start)) event.preventDefault();
});
session.subscribe(() => session.value.state === "out" && !credentials.value && drafts.clear());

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

export function Editor({ resource, object }: { resource: Resource; object: KubeObject }) {
  const { uid = "", namespace, name } = object.metadata ?? {};
  const [draft, showDraft] = useState(drafts.get(uid));
  const setDraft = (it: Draft | undefined) => {
    if (it) drafts.set(uid, it);
    else drafts.delete(uid);
    showDraft(it);
  };
  const [isResumed, setResumed] = useState(drafts.has(uid));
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
    if (before.metadata?.uid !== uid) throw new Error("This object was deleted and created again meanwhile.");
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
    setDraft(isDryRun ? { ...edited, preview: { before, after, warnings } } : undefined);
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

  const preview = draft?.preview;
  // A draft from an earlier visit may hold values that were typed then.
  const isCovered = draft && !preview && hasValues(object) && !shown && (draft.isRevealed || isResumed);
  const isTyping = draft && !preview && !isCovered;
  return (
    <>
      <div class="toolbar">
        {!draft && mayEdit && resource.verbs.includes("update") && button("Edit", edit)}
        {isTyping && button("Preview changes", () => submit(draft, true), true)}
        {draft && preview && button("Apply", () => submit(draft, false), true)}
        {draft && preview && button("Keep editing", () => setDraft({ ...draft, preview: undefined }))}
        {draft && button("Cancel", () => setDraft(undefined))}
        {hasValues(object) && !isTyping && button(shown ? "Hide values" : "Show values", () => setShown(!shown))}
        {isTyping && hasValues(object) && draft.text.includes(HIDDEN) && (
          <span class="muted">A value that you leave as {HIDDEN} is kept.</span>
        )}
        {preview && (
          <span class="muted">The server's dry run, with its defaults and admission. Nothing is saved yet.</span>
        )}
      </div>
      <Problem error={task.error} />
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
