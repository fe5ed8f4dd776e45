// The page's address is its fragment: `#/RESOURCE?ns=&q=` for a list, `#/RESOURCE/NAMESPACE/NAME/TAB` for an object.

import type { KubeObject } from "../api/resources";
import { Store } from "./store";

export interface Route {
  resource: string;
  /** Empty: all namespaces, or a cluster-scoped object. */
  namespace: string;
  name: string;
  tab: string;
  filter: string;
}

function parse(hash: string): Route {
  const [path = "", search] = hash.startsWith("#/") ? hash.slice(2).split("?") : [];
  const query = new URLSearchParams(search);
  const [resource = "", namespace = "", name = "", tab = ""] = path.split("/").map(decode);
  return {
    resource,
    namespace: query.get("ns") ?? namespace.replace(/^-$/, ""),
    name,
    tab,
    filter: query.get("q") ?? "",
  };
}

function decode(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

export const route = new Store(parse(location.hash));
export const readRoute = (): void => route.set(parse(location.hash));
addEventListener("hashchange", readRoute);

export function listLink(resource: string, namespace = "", filter = ""): string {
  const query = new URLSearchParams({ ...(namespace && { ns: namespace }), ...(filter && { q: filter }) }).toString();
  return `#/${encodeURIComponent(resource)}${query && `?${query}`}`;
}

export function objectLink(resource: string, { metadata }: KubeObject, tab = ""): string {
  const segments = [resource, metadata?.namespace || "-", metadata?.name ?? "", ...(tab ? [tab] : [])];
  return `#/${segments.map(encodeURIComponent).join("/")}`;
}
