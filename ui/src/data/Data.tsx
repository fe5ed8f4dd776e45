// The keys of a Secret or ConfigMap. A value is not in the page until it is asked for.

import { useMemo, useState } from "preact/hooks";
import { Confirm } from "../actions/Confirm";
import { useAccess } from "../api/access";
import { MERGE_PATCH, request } from "../api/client";
import { pathTo, type Resource } from "../api/resources";
import { useFirst } from "../describe/Blocks";
import { amount, printable } from "../format";
import { Section } from "../widgets/Section";
import { useShown } from "./shown";
import { entriesOf, type Entry, type Keyed, lineEndingOf, patchOf, toBase64 } from "./values";

/** The API's limit for all values of an object. */
const MAX_BYTES = 1 << 20;

type Save = (key: string, expected: string | undefined, bytes?: Uint8Array) => Promise<unknown>;

export function Data({ resource, object }: { resource: Resource; object: Keyed }) {
  const { namespace, name, resourceVersion } = object.metadata ?? {};
  const entries = useMemo(() => entriesOf(object), [object]);
  const [first, more] = useFirst(entries);
  const [shown, setShown] = useShown(object);
  const mayEdit = useAccess(namespace)("patch", "", resource.plural, name) && !object.immutable;
  const save: Save = async (key, expected, bytes) => {
    if (entries.find((it) => it.key === key)?.stored !== expected)
      throw new Error(
        expected === undefined ? `The key ${key} exists already.` : "Someone else changed this key meanwhile.",
      );
    const body = { metadata: { resourceVersion }, ...patchOf(object, key, bytes) };
    return request(pathTo(resource, object), { method: "PATCH", contentType: MERGE_PATCH, body });
  };
  const tools = (
    <span class="tools">
      {object.immutable && "immutable"}
      {entries.length > 0 && <button onClick={() => setShown(!shown)}>{shown ? "Hide values" : "Show values"}</button>}
      {mayEdit && <EditKey save={save} />}
    </span>
  );
  return (
    <Section title="Data" note={tools}>
      {entries.length === 0 && <p class="empty">There are no keys.</p>}
      {first.map((entry) => (
        <Key key={`${entry.key} ${shown}`} entry={entry} startsShown={shown} save={mayEdit ? save : undefined} />
      ))}
      {more}
    </Section>
  );
}

function download({ key, bytes }: Entry): void {
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href, download: key }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}

function Key({ entry, startsShown, save }: { entry: Entry; startsShown: boolean; save?: Save }) {
  const [shown, setShown] = useState(startsShown);
  const [copied, setCopied] = useState("");
  const { key, bytes, text, stored } = entry;
  const copy = () =>
    navigator.clipboard.writeText(text ?? "").then(
      () => setCopied("Copied"),
      () => setCopied("Not allowed"),
    );
  return (
    <div class="key" role="group" aria-label={key}>
      <code>{key}</code>
      <span class="muted">
        {text === undefined && (shown ? "binary, as base64, " : "binary, ")}
        {amount(bytes.length, "bytes")}
      </span>
      <span class="tools">
        <button onClick={() => setShown(!shown)}>{shown ? "Hide" : "Show"}</button>
        {text !== undefined && (
          <button onClick={() => void copy()} onBlur={() => setCopied("")}>
            {copied || "Copy"}
          </button>
        )}
        <button onClick={() => download(entry)}>Download</button>
        {save && <EditKey entry={entry} save={save} />}
        {save && (
          <Confirm danger verb="Remove" title={`Remove ${key}`} action={() => save(key, stored)}>
            <p>Pods that need this key will not start. This cannot be undone.</p>
          </Confirm>
        )}
      </span>
      {shown && (
        <pre class="code" tabIndex={0}>
          {text === undefined ? toBase64(bytes) : printable(text.replaceAll("\x1b", "␛").replaceAll("\r\n", "\n"))}
        </pre>
      )}
    </div>
  );
}

/** Without an entry, adds a key. */
function EditKey({ entry, save }: { entry?: Entry; save: Save }) {
  // The value when the dialog was opened.
  const [opened, setOpened] = useState(entry);
  const ending = opened ? opened.text !== undefined && lineEndingOf(opened.text) : "\n";
  const action = async (form: FormData) => {
    const [key, file] = [opened?.key ?? (form.get("key") as string), form.get("file") as File];
    if (file.size > MAX_BYTES) throw new Error("The file is larger than 1 MiB, the limit for all values together.");
    if (file.name) return save(key, opened?.stored, new Uint8Array(await file.arrayBuffer()));
    if (!ending) throw new Error("Choose a file.");
    return save(key, opened?.stored, new TextEncoder().encode((form.get("value") as string).replace(/\r?\n/g, ending)));
  };
  return (
    <Confirm
      label={entry ? "Edit" : "Add key"}
      verb="Save"
      title={entry ? `Edit ${entry.key}` : "Add a key"}
      onOpen={() => setOpened(entry)}
      action={action}
    >
      {!entry && (
        <label>
          Key
          <input name="key" required maxLength={253} autocomplete="off" autocapitalize="off" spellcheck={false} />
        </label>
      )}
      {ending ? (
        <label>
          Value, as plain text
          <textarea
            name="value"
            class="code"
            rows={10}
            wrap="off"
            spellcheck={false}
            autocapitalize="off"
            defaultValue={opened?.text}
          />
        </label>
      ) : (
        <p>This value is binary or has mixed line endings, so editing it as text would damage it.</p>
      )}
      <label>
        {ending ? "Or the content of a file" : "Replace it with a file"}
        <input name="file" type="file" />
      </label>
    </Confirm>
  );
}
