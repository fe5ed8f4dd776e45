// What the user may do, so that the UI offers nothing else. The server still authorizes every request.

import type { SelfSubjectAccessReview, SelfSubjectRulesReview } from "kubernetes-types/authorization/v1";
import { useEffect, useState } from "preact/hooks";
import { Store, useStore } from "../state/store";
import { asApiError, request } from "./client";
import { allows, type Attributes, type Rules } from "./rules";
import { session } from "./session";

const API = "authorization.k8s.io/v1";
/** A rules review needs a namespace. None can have this name, so only ClusterRoleBindings apply. */
const CLUSTER = "_cluster";
const FRESH_MS = 30_000;
const RETRY_MS = 2000;
const MAX_CACHED = 2000;

export type Can = (verb: string, group: string, resource: string, name?: string) => boolean;

const cache = new Map<string, { value?: unknown; expires: number }>();
const changes = new Store(0);

/** The last response, which is requested again in the background once it is stale. */
function cached<T>(kind: string, spec: object, read: (review: never) => T, ifRefused: T): T | undefined {
  const key = JSON.stringify([session.value.state === "in" && session.value.user, spec]);
  const entry = cache.get(key) ?? { expires: 0 };
  if (entry.expires > Date.now()) return entry.value as T | undefined;
  entry.expires = Infinity;
  cache.delete(key);
  cache.set(key, entry);
  if (cache.size > MAX_CACHED) cache.delete(cache.keys().next().value ?? "");
  const keep = (value: unknown, ms: number) => {
    const isNew = JSON.stringify(value) !== JSON.stringify(entry.value);
    Object.assign(entry, { value, expires: Date.now() + ms });
    if (isNew) changes.set(changes.value + 1);
  };
  request<never>(`/apis/${API}/${kind.toLowerCase()}s`, { method: "POST", body: { apiVersion: API, kind, spec } }).then(
    (review) => keep(read(review), FRESH_MS),
    (error: unknown) => (asApiError(error).isTemporary ? keep(entry.value, RETRY_MS) : keep(ifRefused, FRESH_MS)),
  );
  return entry.value as T | undefined;
}

const rulesIn = (namespace: string | undefined): Rules | undefined =>
  cached<Rules>(
    "SelfSubjectRulesReview",
    { namespace: namespace || CLUSTER },
    (review: SelfSubjectRulesReview) => review.status ?? { incomplete: true },
    { incomplete: true },
  );

function specOf(namespace: string | undefined, attributes: Attributes): SelfSubjectAccessReview["spec"] {
  if ("path" in attributes) return { nonResourceAttributes: attributes };
  const [resource, subresource] = attributes.resource.split("/");
  return { resourceAttributes: { ...attributes, resource, subresource, namespace } };
}

/** Undefined until the server has responded. Call it in a component that uses `useReviews`. */
export function review(namespace: string | undefined, attributes: Attributes): boolean | undefined {
  // A request for a Namespace is authorized in that namespace.
  const isNamespace = "group" in attributes && !attributes.group && attributes.resource.split("/")[0] === "namespaces";
  const scope = "path" in attributes ? undefined : isNamespace ? attributes.name : namespace;
  const rules = rulesIn(scope);
  if (!rules) return undefined;
  const isAllowed = allows(rules, attributes);
  if (isAllowed || !rules.incomplete) return isAllowed;
  // If the user may not even ask, the action is offered and the server decides.
  const read = ({ status }: SelfSubjectAccessReview) => !!status?.allowed;
  return cached("SelfSubjectAccessReview", specOf(scope, attributes), read, true);
}

/** Renders the component again when a review arrives, and when the namespace's rules are due again. */
export function useReviews(namespace: string | undefined): void {
  useStore(changes);
  const [, setTick] = useState(0);
  const period = rulesIn(namespace) ? FRESH_MS : RETRY_MS;
  useEffect(() => {
    const timer = setInterval(() => document.hidden || setTick((tick) => tick + 1), period);
    return () => clearInterval(timer);
  }, [period]);
}

/**
 * `namespace` is undefined or empty for cluster-scoped resources and for all namespaces at once.
 * Everything is denied until the server has responded.
 */
export function useAccess(namespace: string | undefined): Can {
  useReviews(namespace);
  return (verb, group, resource, name) => review(namespace, { verb, group, resource, name }) ?? false;
}
