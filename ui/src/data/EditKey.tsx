// The dialog that edits or adds a key. The object's page owns it, so that its text outlasts the key and the object.

import { Question } from "../actions/Confirm";
import { MERGE_PATCH, request } from "../api/client";
import { pathTo, type Resource } from "../api/resources";
import { type KeyEdit, keyConflict, type Keyed, lineEndingOf, patchOf } from "./values";

/** The API's limit for all values of an object. */
const MAX_BYTES = 1 << 20;

/** Removes the key if there are no bytes. */
export function saveKey(resource: Resource, object: Keyed, key: string, bytes?: Uint8Array): Promise<unknown> {
  const body = { metadata: { resourceVersion: object.metadata?.resourceVersion }, ...patchOf(object, key, bytes) };
  return request(pathTo(resource, object), { method: "PATCH", contentType: MERGE_PATCH, body });
}

interface Props {
  resource: Resource;
  edit: KeyEdit;
  /** Unset if it was deleted or cannot be read. */
  object?: Keyed;
  isGone: boolean;
  onClose: () => void;
}

export function EditKey({ resource, edit, object, isGone, onClose }: Props) {
  const { entry, original } = edit;
  const ending = entry ? entry.text !== undefined && lineEndingOf(entry.text) : "\n";
  const current = object ?? (isGone ? undefined : original);
  const action = async (form: FormData) => {
    const [key, file] = [entry?.key ?? (form.get("key") as string), form.get("file") as File];
    const conflict = keyConflict(edit, current, key);
    if (conflict) throw conflict;
    const save = (bytes: Uint8Array) => saveKey(resource, current ?? original, key, bytes);
    if (file.size > MAX_BYTES) throw new Error("The file is larger than 1 MiB, the limit for all values together.");
    if (file.name) return save(new Uint8Array(await file.arrayBuffer()));
    if (!ending) throw new Error("Choose a file.");
    return save(new TextEncoder().encode((form.get("value") as string).replace(/\r?\n/g, ending)));
  };
  return (
    <Question
      verb="Save"
      title={entry ? `Edit ${entry.key}` : "Add a key"}
      obstacle={keyConflict(edit, current, entry?.key)}
      action={action}
      onClose={onClose}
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
            defaultValue={entry?.text}
          />
        </label>
      ) : (
        <p>This value is binary or has mixed line endings, so editing it as text would damage it.</p>
      )}
      <label>
        {ending ? "Or the content of a file" : "Replace it with a file"}
        <input name="file" type="file" />
      </label>
    </Question>
  );
}
