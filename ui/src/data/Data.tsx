// The keys of a Secret or ConfigMap. A value is not in the page until it is asked for.

import { useMemo, useState } from "preact/hooks";
import { Confirm } from "../actions/Confirm";
import { useAccess } from "../api/access";
import type { Resource } from "../api/resources";
import { useFirst } from "../describe/Blocks";
import { amount, printable } from "../format";
import { Section } from "../widgets/Section";
import { saveKey } from "./EditKey";
import { useShown } from "./shown";
import { entriesOf, type Entry, type Keyed, type KeyEdit, toBase64 } from "./values";

interface Props {
  resource: Resource;
  object: Keyed;
  onEdit: (edit: KeyEdit) => void;
}

interface Changes {
  edit: () => void;
  remove: () => Promise<unknown>;
}

export function Data({ resource, object, onEdit }: Props) {
  const { namespace, name } = object.metadata ?? {};
  const entries = useMemo(() => entriesOf(object), [object]);
  const [first, more] = useFirst(entries);
  const [shown, setShown] = useShown(object);
  const mayEdit = useAccess(namespace)("patch", "", resource.plural, name) && !object.immutable;
  const changesOf = (entry: Entry): Changes => ({
    edit: () => onEdit({ original: object, entry }),
    remove: () => saveKey(resource, object, entry.key),
  });
  const tools = (
    <span class="tools">
      {object.immutable && "immutable"}
      {entries.length > 0 && <button onClick={() => setShown(!shown)}>{shown ? "Hide values" : "Show values"}</button>}
      {mayEdit && <button onClick={() => onEdit({ original: object })}>Add key</button>}
    </span>
  );
  return (
    <Section title="Data" note={tools}>
      {entries.length === 0 && <p class="empty">There are no keys.</p>}
      {first.map((entry) => (
        <Key
          key={`${entry.key} ${shown}`}
          entry={entry}
          startsShown={shown}
          changes={mayEdit ? changesOf(entry) : undefined}
        />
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

function Key({ entry, startsShown, changes }: { entry: Entry; startsShown: boolean; changes?: Changes }) {
  const [shown, setShown] = useState(startsShown);
  const [copied, setCopied] = useState("");
  const { key, bytes, text } = entry;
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
        {changes && <button onClick={changes.edit}>Edit</button>}
        {changes && (
          <Confirm danger verb="Remove" title={`Remove ${key}`} action={changes.remove}>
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
