// An object as YAML text, and the difference between two. Pure.

import { structuredPatch } from "diff";
import { dump } from "js-yaml";
import type { KubeObject } from "../api/resources";
import { QUOTING_SCHEMA } from "./scalars";

const DIFF_TIMEOUT_MS = 3000;

export function toYaml({ apiVersion, kind, metadata, ...rest }: KubeObject): string {
  return dump(
    { apiVersion, kind, metadata: { ...metadata, managedFields: undefined }, ...rest },
    { schema: QUOTING_SCHEMA, lineWidth: -1, noRefs: true, skipInvalid: true },
  );
}

/** Without what controllers change and an update cannot. */
export function editablePart(object: KubeObject, hasStatusSubresource: boolean): string {
  const metadata = { ...object.metadata, resourceVersion: undefined, generation: undefined };
  return toYaml({ ...object, metadata, status: hasStatusSubresource ? undefined : object.status });
}

export function withResourceVersion(yaml: string, from: string | undefined, to: string | undefined): string {
  return yaml.replace(new RegExp(`^(  resourceVersion: ["']?)${from}\\b`, "m"), (_, key: string) => key + to);
}

/** JavaScript rounds integers above 2^53, and saving would store the rounded ones. */
export function hasUnsafeInteger(value: unknown): boolean {
  if (typeof value === "number") return Math.abs(value) > Number.MAX_SAFE_INTEGER;
  return typeof value === "object" && value !== null && Object.values(value).some(hasUnsafeInteger);
}

/** The lines of a unified diff; none if the texts are equal. */
export function difference(before: string, after: string): string[] {
  const patch = structuredPatch("", "", before, after, "", "", { context: 4, timeout: DIFF_TIMEOUT_MS });
  if (!patch) return ["@@ too many changes to show"];
  return patch.hunks.flatMap((hunk) => [`@@ line ${hunk.newStart}`, ...hunk.lines]);
}
