// The Ingresses, HTTPRoutes and GRPCRoutes that the user may list.

import { useMemo } from "preact/hooks";
import { type Readable, useReadable } from "../api/readable";
import type { Catalog, KubeObject } from "../api/resources";
import { type Route, ROUTE_KINDS, type RouteKind, routeOf } from "./routes";

export function useRoutes(
  catalog: Catalog,
  namespace: string,
): { routes: Route[]; lists: Record<RouteKind, Readable<KubeObject>> } {
  const Ingress = useReadable(catalog.get(ROUTE_KINDS.Ingress), namespace);
  const HTTPRoute = useReadable(catalog.get(ROUTE_KINDS.HTTPRoute), namespace);
  const GRPCRoute = useReadable(catalog.get(ROUTE_KINDS.GRPCRoute), namespace);
  return useMemo(() => {
    const lists = { Ingress, HTTPRoute, GRPCRoute };
    const routes = Object.entries(lists).flatMap(([kind, list]) =>
      list.objects.map((it) => routeOf(kind as RouteKind, it)),
    );
    return { routes, lists };
  }, [Ingress, HTTPRoute, GRPCRoute]);
}
