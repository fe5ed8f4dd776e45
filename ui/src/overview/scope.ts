// Which namespace a page shows. The API does not tell a user in which namespaces they have rights, so likely ones are tried.

import { useEffect } from "preact/hooks";
import { review, useReviews } from "../api/access";
import { session } from "../api/session";
import { listLink, type Route } from "../state/route";

const LIST_PODS = { verb: "list", group: "", resource: "pods" };

export interface Scope {
  /** Empty for all. Undefined until it is known. */
  namespace?: string;
  /** The user may list pods there. */
  isAllowed: boolean;
}

/** A user who may not see all namespaces is sent to the one that they chose last, their service account's, or `default`. */
export function useScope({ resource, namespace, filter }: Route): Scope {
  useReviews(namespace);
  const user = session.value.state === "in" ? session.value.user : "";
  const key = `caravel.namespace.${user}`;
  const isAllowed = review(namespace, LIST_PODS);
  const candidates = [localStorage.getItem(key), /^system:serviceaccount:([^:]+):/.exec(user)?.[1], "default"].flatMap(
    (it) => it || [],
  );
  const home = !namespace && isAllowed === false ? candidates.find((it) => review(it, LIST_PODS) !== false) : undefined;
  const target = home && review(home, LIST_PODS) ? listLink(resource, home, filter) : undefined;
  useEffect(() => {
    if (target) location.replace(target);
    else if (namespace && isAllowed) localStorage.setItem(key, namespace);
  }, [target, key, namespace, isAllowed]);
  return { namespace: isAllowed === undefined || home ? undefined : namespace, isAllowed: !!isAllowed };
}
