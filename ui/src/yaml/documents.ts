// The objects in a text of manifests. Pure.

import { load, YAMLException } from "js-yaml";
import type { KubeObject } from "../api/resources";
import { overwrittenKeys, restore } from "../data/values";
import { editablePart, toYaml, withResourceVersion } from "./manifest";
import { conflictAt, merge } from "./merge";
import { documentsOf, isBlank } from "./outline";
import { textSchema } from "./scalars";

/** The API's limit for one request. */
export const MAX_BYTES = 3 << 20;
const MAX_OBJECTS = 200;
const MAX_VALUES = 500_000;
const MAX_EXPANDED_BYTES = 2 * MAX_BYTES;
/** While a text is rewritten, this prefix tells its unquoted numbers and booleans from strings. */
const MARK = `unquoted${crypto.getRandomValues(new Uint32Array(4)).join("x")}x`;
const [SCHEMA, MARKING_SCHEMA] = [textSchema(), textSchema(MARK)];

export interface Manifest {
  /** Its numbers and booleans are strings. */
  object: KubeObject;
  /** With its scalars as typed, so that the server reads it as it would read kubectl's file. */
  body: string;
}

/** Aliases can make a short text into a huge or endless value. */
function checkSize(value: unknown): void {
  const pending = [value];
  for (let seen = 0, bytes = 0; pending.length > 0;) {
    const next = pending.pop();
    if (typeof next !== "object" || !next) continue;
    for (const child of Object.values(next)) {
      bytes += typeof child === "string" ? child.length : 0;
      if (++seen > MAX_VALUES || bytes > MAX_EXPANDED_BYTES)
        throw new Error("The manifest is too large with its aliases expanded.");
      pending.push(child);
    }
  }
}

const loadMarked = (body: string) => load(body, { schema: MARKING_SCHEMA }) as KubeObject & { items: KubeObject[] };
const dumpMarked = (object: KubeObject) => toYaml(object).replaceAll(MARK, "");

/** The body of a changed manifest. The scalars that `change` keeps mean what they did. */
export const rewrite = ({ body }: Manifest, change: (object: KubeObject) => KubeObject): string =>
  dumpMarked(change(loadMarked(body)));

/**
 * The body of a Secret or ConfigMap, with the values of `stored` where it has placeholders. It names a version, so that the
 * server refuses it if one of those values changes meanwhile.
 */
export const withStoredValues = (manifest: Manifest, stored: KubeObject): string =>
  rewrite(manifest, (object) => {
    const resourceVersion = object.metadata?.resourceVersion || stored.metadata?.resourceVersion;
    return restore({ ...object, metadata: { ...object.metadata, resourceVersion } }, stored);
  });

/** The body of an edit of `original`, with the changes that led from there to `current`. */
export const rebase = (edit: Manifest, original: KubeObject, current: KubeObject): string =>
  rewrite(edit, (ours) => {
    const [overwritten] = overwrittenKeys(edit.object, original, current);
    if (overwritten) throw conflictAt(`data.${overwritten}`);
    // These always change, so an edit that leaves them out is no conflict.
    const base = loadMarked(toYaml(original));
    const { resourceVersion, generation } = base.metadata ?? {};
    const whole = { status: base.status, ...ours, metadata: { ...ours.metadata, resourceVersion, generation } };
    return merge(base, whole, loadMarked(toYaml(current))) as KubeObject;
  });

/** The body that saves an edit. It always names a version, so that it cannot overwrite a change after `current`. */
export function updateOf(edit: Manifest, original: KubeObject, current: KubeObject, hasStatus: boolean): string {
  const isUnchanged = editablePart(current, hasStatus) === editablePart(original, hasStatus);
  // Sending the text as typed keeps the line numbers in the server's errors right.
  return isUnchanged && edit.object.metadata?.resourceVersion
    ? withResourceVersion(edit.body, original.metadata?.resourceVersion, current.metadata?.resourceVersion)
    : rebase(edit, original, current);
}

export function parseManifests(text: string): Manifest[] {
  if (text.length > MAX_BYTES) throw new Error("The text is larger than 3 MiB. Use kubectl.");
  const manifests = documentsOf(text).flatMap(({ from, text: body }): Manifest[] => {
    if (isBlank(body)) return [];
    const fail = (offset: number, reason: string) =>
      new Error(`Line ${text.slice(0, from + offset).split("\n").length}: ${reason}.`);
    const checked = (value: unknown): KubeObject => {
      const { apiVersion, kind } = (value ?? {}) as KubeObject;
      if (typeof apiVersion === "string" && typeof kind === "string") return value as KubeObject;
      throw fail(body.search(/\S/), "an object needs an apiVersion and a kind");
    };
    let object: KubeObject & { items?: unknown };
    try {
      object = checked(load(body, { schema: SCHEMA }));
    } catch (error) {
      throw error instanceof YAMLException ? fail(error.mark?.position ?? 0, error.reason) : error;
    }
    checkSize(object);
    if (!object.kind?.endsWith("List") || !Array.isArray(object.items)) return [{ object, body }];
    const { items } = loadMarked(body);
    return object.items.map((item, at) => ({ object: checked(item), body: dumpMarked(items[at] ?? {}) }));
  });
  if (manifests.length === 0) throw new Error("There is no object in the text.");
  if (manifests.length > MAX_OBJECTS) throw new Error(`There are more than ${MAX_OBJECTS} objects. Use kubectl.`);
  return manifests;
}
