// Shows an object as YAML and edits it. Nothing is saved before a server-side dry run has shown what would change.

import { useState } from "preact/hooks";
import { asApiError, request } from "../api/client";
import { credentials } from "../api/credentials";
import { type KubeObject, pathTo, type Resource } from "../api/resources";
import { session } from "../api/session";
import { printable } from "../format";
import { Problem } from "../widgets/Problem";
import { Changes } from "./Changes";
import { difference, editablePart, hasUnsafeInteger, toYaml, withResourceVersion } from "./manifest";

interface Draft {
  original: KubeObject;
  text: string;
  preview?: { lines: string[]; warnings: string[] };
}

/** By UID. They outlast a visit to another page. */
const drafts = new Map<string, Draft>();
addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some((it) => it.text !== toYaml(it.original))) event.preventDefault();
});
session.subscribe(() => session.value.state === "out" && !credentials.value && drafts.clear());

export function Editor({ resource, object }: { resource: Resource; object: KubeObject }) {
  const uid = object.metadata?.uid ?? "";
  const [draft, showDraft] = useState(drafts.get(uid));
  const setDraft = (it: Draft | undefined) => {
    if (it) drafts.set(uid, it);
    else drafts.delete(uid);
    showDraft(it);
  };
  const [error, setError] = useState<Error>();
  const [busy, setBusy] = useState(false);
  const editable = (it: KubeObject) => editablePart(it, resource.subresources.includes("status"));

  const submit = async ({ original, text }: Draft, isDryRun: boolean) => {
    const path = pathTo(resource, original);
    const current = await request<KubeObject>(path);
    if (editable(current) !== editable(original)) {
      throw new Error("Someone else changed this object meanwhile. Copy your changes, cancel, and edit it again.");
    }
    // A change of the status alone is not a conflict.
    const body = withResourceVersion(text, original.metadata?.resourceVersion, current.metadata?.resourceVersion);
    const query = { dryRun: isDryRun ? "All" : undefined, fieldValidation: "Strict" };
    const warnings: string[] = [];
    const result = await request<KubeObject>(path, {
      method: "PUT",
      contentType: "application/yaml",
      body,
      query,
      onWarning: (it) => warnings.push(it),
    });
    setDraft(
      isDryRun
        ? { original, text, preview: { lines: difference(editable(current), editable(result)), warnings } }
        : undefined,
    );
  };
  const button = (label: string, act: () => Promise<void> | void, primary = false) => {
    const run = async () => {
      setError(undefined);
      setBusy(true);
      try {
        await act();
      } catch (thrown) {
        setError(asApiError(thrown));
      }
      setBusy(false);
    };
    return (
      <button class={primary ? "primary" : ""} aria-disabled={busy} onClick={() => busy || void run()}>
        {label}
      </button>
    );
  };
  const edit = () => {
    if (hasUnsafeInteger(object))
      throw new Error("This object has an integer that a browser would round. Use kubectl edit.");
    setDraft({ original: object, text: toYaml(object) });
  };

  const preview = draft?.preview;
  return (
    <>
      <div class="toolbar">
        {!draft && resource.verbs.includes("update") && button("Edit", edit)}
        {draft && !preview && button("Preview changes", () => submit(draft, true), true)}
        {draft && preview && button("Apply", () => submit(draft, false), true)}
        {draft && preview && button("Keep editing", () => setDraft({ ...draft, preview: undefined }))}
        {draft && button("Cancel", () => setDraft(undefined))}
        {preview && (
          <span class="muted">The server's dry run, with its defaults and admission. Nothing is saved yet.</span>
        )}
      </div>
      <Problem error={error} />
      {preview?.warnings.map((it) => (
        <p key={it} class="problem warning">
          {printable(it)}
        </p>
      ))}
      {preview ? (
        <Changes lines={preview.lines} />
      ) : (
        <textarea
          class="code"
          aria-label="YAML"
          spellcheck={false}
          wrap="off"
          readOnly={!draft}
          value={draft?.text ?? toYaml(object)}
          onInput={(event) => draft && setDraft({ ...draft, text: event.currentTarget.value })}
        />
      )}
    </>
  );
}
