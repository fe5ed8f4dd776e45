// The objects in a text of manifests. Pure.

import { CORE_SCHEMA, intYaml11Tag, load, mergeTag, YAMLException } from "js-yaml";
import type { KubeObject } from "../api/resources";
import { hasUnsafeInteger } from "./manifest";
import { documentsOf, isBlank } from "./outline";

/** The API's limit for one request. */
export const MAX_BYTES = 3 << 20;
const MAX_OBJECTS = 200;
const MAX_VALUES = 500_000;
/** As in kubectl, `0644` is octal. */
const SCHEMA = CORE_SCHEMA.withTags(intYaml11Tag, mergeTag);

export interface Manifest {
  object: KubeObject;
  /** As typed if possible, so that the server reads it as it would read kubectl's file. */
  body: string;
}

/** Aliases can make a short text into a huge or endless value. */
function checkSize(value: unknown): void {
  const pending = [value];
  for (let seen = 0; pending.length > 0;) {
    const next = pending.pop();
    if (typeof next !== "object" || !next) continue;
    for (const child of Object.values(next)) {
      if (++seen > MAX_VALUES) throw new Error("The manifest is too large with its aliases expanded.");
      pending.push(child);
    }
  }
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
    if (hasUnsafeInteger(object)) throw fail(0, "the list has an integer that a browser would round");
    return object.items.map((item) => ({ object: checked(item), body: JSON.stringify(item) }));
  });
  if (manifests.length === 0) throw new Error("There is no object in the text.");
  if (manifests.length > MAX_OBJECTS) throw new Error(`There are more than ${MAX_OBJECTS} objects. Use kubectl.`);
  return manifests;
}
