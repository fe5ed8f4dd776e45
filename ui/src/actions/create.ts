// Creates or applies the objects of a text in their order, as kubectl does: one that is refused does not stop the others.

import { asApiError, request, send, sleep } from "../api/client";
import { discover } from "../api/discovery";
import { byKind, type Catalog, groupOf, type KubeObject, pathOf } from "../api/resources";
import { hasPlaceholders } from "../data/values";
import { type Manifest, withStoredValues } from "../yaml/documents";

/** How often discovery is repeated for a kind whose CRD was just created. */
const CRD_ATTEMPTS = 30;

export interface Outcome {
  manifest: Manifest;
  state: "Created" | "Updated" | "Valid" | "Not checked" | "Refused";
  /** The server's version of it, if there is one. */
  object: KubeObject;
  existed?: boolean;
  messages: string[];
}

export const isStored = ({ state }: Outcome): boolean => state === "Created" || state === "Updated";

interface Settings {
  catalog: Catalog;
  /** For objects that name none. */
  namespace: string;
  isDryRun: boolean;
  /** Uses server-side apply, and takes over the fields that others have set. */
  mayUpdate: boolean;
  signal: AbortSignal;
}

const defines = ({ kind, spec }: KubeObject, custom: KubeObject) => {
  const { group, names } = (spec ?? {}) as { group?: string; names?: { kind?: string } };
  return (
    kind === "CustomResourceDefinition" && names?.kind === custom.kind && custom.apiVersion?.startsWith(`${group}/`)
  );
};

/** An object that does not exist has no values. */
const storedAt = (path: string): Promise<KubeObject> =>
  request<KubeObject>(path).catch((error: unknown) => {
    if (asApiError(error).status === 404) return {};
    throw error;
  });

export async function create(manifest: Manifest, earlier: Outcome[], settings: Settings): Promise<Outcome> {
  const { object } = manifest;
  const { apiVersion = "", kind = "" } = object;
  const { isDryRun, mayUpdate, signal } = settings;
  const messages: string[] = [];
  const outcome = (state: Outcome["state"], message: string) => ({ manifest, state, object, messages: [message] });
  const accepted = earlier.filter((it) => it.state !== "Refused");
  try {
    let resource = byKind(settings.catalog, apiVersion, kind);
    const crd = accepted.find((it) => defines(it.object, object));
    if (!resource && crd?.state === "Valid") return outcome("Not checked", "Its CRD does not exist yet.");
    for (let attempt = 0; !resource && attempt < (crd ? CRD_ATTEMPTS : 1); attempt++) {
      await sleep(attempt ? 1000 : 0, signal);
      resource = byKind(await discover(signal), apiVersion, kind);
    }
    if (!resource) return outcome("Refused", `The server has no kind ${kind} in ${apiVersion}.`);
    const namespace = resource.namespaced ? String(object.metadata?.namespace || settings.namespace) : "";
    if (
      accepted.some(
        (it) =>
          it.state === "Valid" &&
          !it.existed &&
          it.object.kind === "Namespace" &&
          it.object.metadata?.name === namespace,
      )
    )
      return outcome("Not checked", "Its namespace does not exist yet.");
    const versioned = { ...resource, group: groupOf(apiVersion), version: apiVersion.split("/").pop() ?? "" };
    // An object with only a generateName can only be created.
    const name = mayUpdate ? String(object.metadata?.name ?? "") : "";
    const path = pathOf(versioned, namespace, name);
    const body = hasPlaceholders(object) ? withStoredValues(manifest, name ? await storedAt(path) : {}) : manifest.body;
    // It is not aborted, since a retry must know whether the object exists.
    const response = await send(path, {
      method: name ? "PATCH" : "POST",
      contentType: name ? "application/apply-patch+yaml" : "application/yaml",
      body,
      query: { dryRun: isDryRun ? "All" : undefined, fieldValidation: "Strict", force: name && "true" },
      onWarning: (it) => messages.push(it),
    });
    const existed = !!name && response.status !== 201;
    if (isDryRun && existed) messages.push("It exists, and would be updated.");
    const state = isDryRun ? "Valid" : existed ? "Updated" : "Created";
    return { manifest, state, object: (await response.json()) as KubeObject, existed, messages };
  } catch (thrown) {
    const { message } = asApiError(thrown);
    const hint = message.endsWith("already exists") ? '. To change it, select "Update existing objects".' : "";
    return outcome("Refused", message + hint);
  }
}
