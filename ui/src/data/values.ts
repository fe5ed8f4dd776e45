// The values of Secrets and ConfigMaps: decoding them without loss, and hiding them. Pure.

import { type KubeObject, lossOf } from "../api/resources";

export interface Keyed extends KubeObject {
  data?: Record<string, string>;
  binaryData?: Record<string, string>;
  stringData?: Record<string, string>;
  immutable?: boolean;
}

export interface Entry {
  key: string;
  /** As in the object. */
  stored: string;
  bytes: Uint8Array<ArrayBuffer>;
  /** Unset if the value is not text. */
  text?: string;
}

/** The object and the entry as they were when an edit began. Without an entry, it adds a key. */
export interface KeyEdit {
  original: Keyed;
  entry?: Entry;
}

export const HIDDEN = "(hidden)";
const CHANGED = "(hidden, changed)";
const VALUE_FIELDS = ["data", "binaryData", "stringData"] as const;

/** Whether `conceal` wrote this in place of a value. A copy may have gained white space. */
const isPlaceholder = (value: unknown) => typeof value === "string" && [HIDDEN, CHANGED].includes(value.trim());

export const hasValues = ({ apiVersion, kind }: KubeObject): boolean =>
  apiVersion === "v1" && (kind === "Secret" || kind === "ConfigMap");

export const fromBase64 = (text: string): Uint8Array<ArrayBuffer> =>
  Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));

export const toBase64 = (bytes: Uint8Array): string =>
  btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** Undefined unless the bytes are UTF-8 without control characters, other than white space and escape. */
export function asText(bytes: Uint8Array): string | undefined {
  if (bytes.some((byte) => byte < 32 && ![9, 10, 13, 27].includes(byte))) return undefined;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return undefined;
  }
}

export function entriesOf({ kind, data = {}, binaryData = {} }: Keyed): Entry[] {
  const read = (values: Record<string, string>, decode: (stored: string) => Uint8Array<ArrayBuffer>) =>
    Object.entries(values).map(([key, stored]) => {
      const bytes = decode(stored ?? "");
      return { key, stored, bytes, text: asText(bytes) };
    });
  const own = read(data, kind === "Secret" ? fromBase64 : (text) => new TextEncoder().encode(text));
  return [...own, ...read(binaryData, fromBase64)].sort((a, b) => a.key.localeCompare(b.key));
}

/** The merge patch that sets a key, or removes it if there are no bytes. */
export function patchOf({ kind }: Keyed, key: string, bytes?: Uint8Array): object {
  if (kind === "Secret") return { data: { [key]: bytes ? toBase64(bytes) : null } };
  const text = bytes && asText(bytes);
  return { data: { [key]: text ?? null }, binaryData: { [key]: bytes && text === undefined ? toBase64(bytes) : null } };
}

/** Why an edit cannot be saved as `key` of `current`, which is unset if the object was deleted. */
export function keyConflict({ original, entry }: KeyEdit, current: Keyed | undefined, key?: string): Error | undefined {
  const loss = lossOf(original, current);
  if (loss || key === undefined) return loss;
  const stored = new Map(Object.entries({ ...current?.data, ...current?.binaryData })).get(key);
  if (stored === entry?.stored) return undefined;
  if (!entry) return new Error(`The key ${key} exists already.`);
  const fate = stored === undefined ? "removed" : "changed";
  return new Error(
    `Someone else ${fate} this key meanwhile, so your edit cannot be saved. Copy what you need, then cancel.`,
  );
}

/** A text area turns every line ending into LF, so only a value with one kind of ending survives it. */
export function lineEndingOf(text: string): "\n" | "\r\n" | undefined {
  if (!text.includes("\r")) return "\n";
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? undefined : "\r\n";
}

/** kubectl's last-applied annotation, and those of other tools that keep a copy of the manifest. */
const holdsCopy = (key: string, value: string) =>
  /last-applied|\/applied$|\/original$/.test(key) || /\b(data|stringData|binaryData)\\?"?:/.test(value);

type Values = Record<string, string> | undefined;

/** Maps each value that is hidden. `pick` finds the same value in another version of the object. */
function mapValues(
  object: Keyed,
  map: (value: string, pick: (from: Keyed) => string | undefined, key: string) => string,
): Keyed {
  const mapped = (of: (from: Keyed) => Values, applies: (key: string, value: string) => boolean = () => true) => {
    const values = of(object);
    if (!values || typeof values !== "object") return values;
    const pick = (key: string) => (from: Keyed) => (Object.hasOwn(of(from) ?? {}, key) ? of(from)?.[key] : undefined);
    return Object.fromEntries(
      Object.entries(values).map(([key, value]) => [key, applies(key, value) ? map(value, pick(key), key) : value]),
    );
  };
  const annotations = mapped(
    (from) => from.metadata?.annotations,
    (key, value) => isPlaceholder(value) || holdsCopy(key, value),
  );
  const result: Keyed = { ...object, metadata: { ...object.metadata, ...(annotations && { annotations }) } };
  for (const field of VALUE_FIELDS) if (object[field]) result[field] = mapped((from) => from[field]);
  return result;
}

/** Marks the values that differ from those of `before`, so that a diff still shows which keys change. */
export function conceal(object: Keyed, before = object): Keyed {
  if (!hasValues(object)) return object;
  return mapValues(object, (value, pick) => ([value, undefined].includes(pick(before)) ? HIDDEN : CHANGED));
}

export const hasPlaceholders = (object: Keyed): boolean =>
  hasValues(object) &&
  [object.metadata?.annotations, ...VALUE_FIELDS.map((field) => object[field])].some((values) =>
    Object.values(values ?? {}).some(isPlaceholder),
  );

/** A Secret stores no `stringData`, so a placeholder there stands for the same key of `data`. */
function withPlaceholdersInData(secret: Keyed): Keyed {
  const entries = Object.entries(secret.stringData ?? {});
  const hidden = entries.filter(([, value]) => isPlaceholder(value));
  if (secret.kind !== "Secret" || hidden.length === 0) return secret;
  const stringData = Object.fromEntries(entries.filter(([, value]) => !isPlaceholder(value)));
  return { ...secret, data: { ...Object.fromEntries(hidden), ...secret.data }, stringData };
}

/** Puts back the values that an edit left hidden. Throws if `original` lacks one, so a placeholder is never stored. */
export function restore(edited: Keyed, original: Keyed): Keyed {
  return mapValues(withPlaceholdersInData(edited), (value, pick, key) => {
    if (!isPlaceholder(value)) return value;
    const kept = value.trim() === HIDDEN ? pick(original) : undefined;
    if (kept !== undefined) return kept;
    throw new Error(
      `${value.trim()} is only a placeholder for the value of ${key}. Only an update of an existing key keeps its value. Type the value, or show the values before you copy or edit the YAML.`,
    );
  });
}

/** The keys of a Secret's `stringData` that would overwrite a change from `original` to `current`. */
export function overwrittenKeys(edited: Keyed, original: Keyed, current: Keyed): string[] {
  if (edited.kind !== "Secret" || !hasValues(edited)) return [];
  const encoded = (text: string) => toBase64(new TextEncoder().encode(text));
  return Object.entries(edited.stringData ?? {})
    .filter(([key, text]) => ![original.data?.[key], encoded(text ?? "")].includes(current.data?.[key]))
    .map(([key]) => key);
}

/** The new values in a Secret's `data` that were probably typed as plain text: they are not the base64 of any text. */
export function plainTextKeys(secret: Keyed, before?: Keyed): string[] {
  if (secret.kind !== "Secret" || !hasValues(secret)) return [];
  const isEncodedText = (value: string) => {
    try {
      return asText(fromBase64(value)) !== undefined;
    } catch {
      return false;
    }
  };
  return Object.entries(secret.data ?? {})
    .filter(([key, value]) => value && !isPlaceholder(value) && value !== before?.data?.[key] && !isEncodedText(value))
    .map(([key]) => key);
}
