// An object's description as data: blocks of facts and tables, whose values may link to other objects. Pure.

import type { LabelSelector } from "kubernetes-types/meta/v1";
import type { Tone } from "../format";
import { selectorText } from "../workloads/workload";

export interface Reference {
  group?: string;
  kind: string;
  name: string;
  /** Unset: the namespace of the object that refers to it. */
  namespace?: string;
}

/** An array is shown one value a line. An object's own maps go through `tree`, so that they cannot pose as links. */
export type Value =
  | string
  | number
  | boolean
  | null
  | undefined
  | Value[]
  | { link: Reference; text: string }
  | { words: Value[] }
  | { code: string }
  | { badge: string; tone?: Tone }
  | { time: string }
  | { facts: Fact[] };

export type Fact = [label: string, value: Value];

export interface Block {
  title: string;
  note?: Value;
  facts?: Fact[];
  columns?: string[];
  rows?: Value[][];
  /** Shown instead of a table without rows. Without it, such a block is left out. */
  empty?: string;
}

const ACRONYM = /\b(api|ca|cidr|cpu|csi|dns|fs|grpc|http|id|ip|nfs|os|tcp|tls|ttl|uid|url)\b/gi;
const MAX_DEPTH = 12;
const MAX_UNFOLDED = 40;
const TIMESTAMP = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z$/;
/** Fields whose keys are the user's own, and are not reworded. */
const USER_KEYS = /^(labels|annotations|matchLabels|nodeSelector|parameters|volumeAttributes|data|requests|limits)$/;

export const isEmpty = (value: Value): boolean =>
  value === undefined || value === null || value === "" || (Array.isArray(value) && value.every(isEmpty));

export function words(...parts: Value[]): Value {
  const present = parts.filter((part) => !isEmpty(part));
  return present.length > 0 ? { words: present } : undefined;
}

export const code = (text: string | undefined): Value => (text ? { code: text } : undefined);

export function link(kind: string, name: string | undefined, more: Partial<Reference> & { text?: string } = {}): Value {
  return name ? { link: { group: more.group, kind, name, namespace: more.namespace }, text: more.text ?? name } : "";
}

/** Any of the API's kinds of object reference, as `Kind/name`. */
export function linkTo(to?: Partial<Reference> & { apiVersion?: string; apiGroup?: string }): Value {
  if (!to?.kind) return undefined;
  const group = to.group ?? to.apiGroup ?? /^(.*)\//.exec(to.apiVersion ?? "")?.[1];
  return link(to.kind, to.name, { group, namespace: to.namespace, text: `${to.kind}/${to.name}` });
}

export const pairs = (map: Record<string, unknown> | undefined, separator = "="): string[] =>
  Object.entries(map ?? {}).map((pair) => pair.join(separator));

export const selector = (labels: LabelSelector | undefined, all = ""): Value => code(selectorText(labels ?? {})) ?? all;

/** `clusterIPs` gives `Cluster IPs`. */
export function labelOf(field: string): string {
  if (!/^[a-z][a-zA-Z\d]*$/.test(field)) return field;
  const label = field.replace(/(?<=[a-z\d])(?=[A-Z])|(?<=[A-Z]{2})(?=[A-Z][a-z]{2})/g, " ");
  const sentence =
    label.charAt(0).toUpperCase() + label.slice(1).replace(/ [A-Z](?=[a-z])/g, (start) => start.toLowerCase());
  return sentence.replace(ACRONYM, (word) => word.toUpperCase());
}

/** Any JSON value. */
export function tree(value: unknown, reword = true, depth = 0): Value {
  if (typeof value === "string") return TIMESTAMP.test(value) ? { time: value } : value;
  if (typeof value !== "object" || value === null) return value as Value;
  if (depth >= MAX_DEPTH) return "… (see the YAML tab)";
  if (Array.isArray(value)) return value.map((item) => tree(item, reword, depth + 1));
  const facts = Object.entries(value).map(([key, item]): Fact => [
    reword ? labelOf(key) : key,
    tree(item, reword && !USER_KEYS.test(key), depth + 1),
  ]);
  return facts.length > 0 ? { facts } : "{}";
}

/** The fields that a description has no wording for, so that none is missing from the page. */
export function others(fields: object | undefined): Fact[] {
  return Object.entries(fields ?? {})
    .map(([key, value]): Fact => [labelOf(key), tree(value, !USER_KEYS.test(key))])
    .filter(([, value]) => value !== "{}");
}

export function without<T extends object>(fields: T | undefined, ...keys: (keyof T)[]): object {
  return Object.fromEntries(Object.entries(fields ?? {}).filter(([key]) => !keys.includes(key as keyof T)));
}

/** How many fields and list items a value holds, at any depth. */
export function fieldCount(value: Value): number {
  if (typeof value !== "object" || value === null) return 0;
  if (Array.isArray(value)) return value.reduce<number>((sum, item) => sum + Math.max(1, fieldCount(item)), 0);
  if ("words" in value) return value.words.reduce<number>((sum, word) => sum + fieldCount(word), 0);
  return "facts" in value ? value.facts.reduce((sum, [, item]) => sum + 1 + fieldCount(item), 0) : 0;
}

/** Whether it is drawn only on request. A field's flat list is not, since it comes in pages. */
export function isFolded(value: Value, isListItem = false): boolean {
  const fields = fieldCount(value);
  return fields > MAX_UNFOLDED && (isListItem || !Array.isArray(value) || fields > value.length);
}

function linksIn(value: Value): Reference[] {
  if (typeof value !== "object" || value === null) return [];
  if (Array.isArray(value)) return value.flatMap(linksIn);
  if ("link" in value) return [value.link];
  if ("words" in value) return linksIn(value.words);
  return "facts" in value ? linksIn(value.facts) : [];
}

export const referencesOf = (blocks: Block[]): Reference[] => linksIn(blocks.map((block) => [block.facts, block.rows]));
