// Creates the objects of a text in their order, as `kubectl create` does: one that is refused does not stop the others.

import { asApiError, request, sleep } from "../api/client";
import { discover } from "../api/discovery";
import { byKind, type Catalog, groupOf, type KubeObject, pathOf } from "../api/resources";
import type { Manifest } from "../yaml/documents";

/** How often discovery is repeated for a kind whose CRD was just created. */
const CRD_ATTEMPTS = 30;

export interface Outcome {
  manifest: Manifest;
  state: "Created" | "Valid" | "Not checked" | "Refused";
  /** The server's version of it, if there is one. */
  object: KubeObject;
  messages: string[];
}

interface Settings {
  catalog: Catalog;
  /** For objects that name none. */
  namespace: string;
  isDryRun: boolean;
  signal: AbortSignal;
}

const defines = ({ kind, spec }: KubeObject, custom: KubeObject) => {
  const { group, names } = (spec ?? {}) as { group?: string; names?: { kind?: string } };
  return (
    kind === "CustomResourceDefinition" && names?.kind === custom.kind && custom.apiVersion?.startsWith(`${group}/`)
  );
};

export async function create(manifest: Manifest, earlier: Outcome[], settings: Settings): Promise<Outcome> {
  const { object, body } = manifest;
  const { apiVersion = "", kind = "" } = object;
  const { isDryRun, signal } = settings;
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
        (it) => it.state === "Valid" && it.object.kind === "Namespace" && it.object.metadata?.name === namespace,
      )
    )
      return outcome("Not checked", "Its namespace does not exist yet.");
    // It is not aborted, since a retry must know whether the object exists.
    const created = await request<KubeObject>(
      pathOf({ ...resource, group: groupOf(apiVersion), version: apiVersion.split("/").pop() ?? "" }, namespace),
      {
        method: "POST",
        contentType: "application/yaml",
        body,
        query: { dryRun: isDryRun ? "All" : undefined, fieldValidation: "Strict" },
        onWarning: (it) => messages.push(it),
      },
    );
    return { manifest, state: isDryRun ? "Valid" : "Created", object: created, messages };
  } catch (thrown) {
    return outcome("Refused", asApiError(thrown).message);
  }
}
