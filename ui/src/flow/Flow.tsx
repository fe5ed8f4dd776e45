// Follow a request: the picture for a namespace, for one route, and for one Service.

import type { Service } from "kubernetes-types/core/v1";
import type { NetworkPolicy } from "kubernetes-types/networking/v1";
import { useContext, useMemo, useState } from "preact/hooks";
import { review, useReviews } from "../api/access";
import { useReadable, useRequestIf } from "../api/readable";
import { type Catalog, type KubeObject, pathOf, PODS, type Resource } from "../api/resources";
import { clipped, count } from "../format";
import { PROBLEMS, type Report } from "../overview/finding";
import { useScope } from "../overview/scope";
import { listLink, readRoute, type Route as Address } from "../state/route";
import { Namespaces } from "../widgets/Namespaces";
import { Kinds } from "../widgets/ObjectLink";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";
import { type Client, POLICIES, useClient, useNamespaceLabels } from "./client";
import { LaneView } from "./Lane";
import { type Lane, lanesOf, matchesFilter, type Rate } from "./lanes";
import { PROXY } from "./policy";
import { ROUTE_KINDS, type RouteKind, routeOf } from "./routes";
import { useRoutes } from "./useRoutes";

/** In an address, in place of a resource. */
export const FLOW = "follow";
const TITLE = "Follow a request";
/** Each lane has two watches. */
const collator = new Intl.Collator("en", { numeric: true });
const FIRST_LANES = 8;
const MOST_LANES = 24;

export function FlowPage({ at, catalog }: { at: Address; catalog: Catalog }) {
  const { namespace } = useScope(at);
  const setFilter = (filter: string) => {
    history.replaceState(null, "", listLink(FLOW, at.namespace, filter));
    readRoute();
  };
  return (
    <div class="page">
      <header class="title">
        <h1>{TITLE}</h1>
        <Namespaces
          key={at.namespace}
          value={at.namespace}
          onChange={(it) => (location.hash = listLink(FLOW, it, at.filter))}
        />
        <input
          type="search"
          aria-label="Filter"
          placeholder="A URL, host, route or Service"
          value={at.filter}
          onInput={(event) => setFilter(event.currentTarget.value)}
        />
      </header>
      {namespace !== undefined && <AllRoutes catalog={catalog} namespace={namespace} filter={at.filter} />}
    </div>
  );
}

function AllRoutes({ catalog, namespace, filter }: { catalog: Catalog; namespace: string; filter: string }) {
  const { routes, lists } = useRoutes(catalog, namespace);
  const services = useReadable<Service>(catalog.get("services"), namespace);
  const lanes = useMemo(() => {
    const routed = lanesOf(routes, services.objects, (rule, route) => matchesFilter(filter, rule, route));
    if (routed.length > 0 || !filter.trim()) return routed;
    return lanesOf(
      [],
      [],
      () => false,
      services.objects.filter((it) => it.metadata?.name?.includes(filter.trim())),
    );
  }, [routes, services, filter]);
  const all = [...Object.values(lists), services];
  const none = services.isForbidden
    ? "You may not list Services here. Choose another namespace."
    : filter
      ? "No route or Service matches."
      : "No Ingress or route leads to a Service here. To follow a Service, type its name.";
  return (
    <Section title="Routes" note={lanes.length > 0 && count(lanes.length, "backend")}>
      <Problem error={all.find((it) => it.error)?.error} />
      {lanes.length === 0 ? (
        <p class="empty">{all.some((it) => it.loading) ? "Loading…" : none}</p>
      ) : (
        <Picture catalog={catalog} lanes={lanes} home={namespace} />
      )}
    </Section>
  );
}

/** Nothing for other kinds than Services and routes. */
export function Flow({ resource, object }: { resource: Resource; object: KubeObject }) {
  const catalog = useContext(Kinds);
  if (resource.id === "services") return <OfService catalog={catalog} service={object as Service} />;
  const kind = resource.kind as RouteKind;
  return ROUTE_KINDS[kind] === resource.id ? <OfRoute catalog={catalog} kind={kind} object={object} /> : null;
}

function OfService({ catalog, service }: { catalog: Catalog; service: Service }) {
  const { namespace = "", name } = service.metadata ?? {};
  const { routes } = useRoutes(catalog, namespace);
  const lanes = lanesOf(
    routes,
    [service],
    ({ backend }) => backend.namespace === namespace && backend.service === name,
    [service],
  );
  return (
    <Section title={TITLE}>
      <Picture catalog={catalog} lanes={lanes} home={namespace} />
    </Section>
  );
}

function OfRoute({ catalog, kind, object }: { catalog: Catalog; kind: RouteKind; object: KubeObject }) {
  const route = routeOf(kind, object);
  const services = useReadable<Service>(catalog.get("services"), route.namespace);
  const lanes = lanesOf([route], services.objects, () => true);
  return (
    <Section title={TITLE}>
      {lanes.length === 0 && <p class="empty">No rule leads to a Service.</p>}
      {lanes.length > 0 && !services.loading && <Picture catalog={catalog} lanes={lanes} home={route.namespace} />}
    </Section>
  );
}

function Picture({ catalog, lanes, home }: { catalog: Catalog; lanes: Lane[]; home: string }) {
  const [limit, setLimit] = useState(FIRST_LANES);
  const [from, setFrom] = useState("");
  const client = useClient(catalog, from, home);
  const sorted = lanes.toSorted((a, b) => collator.compare(a.key, b.key)).slice(0, limit);
  const hidden = lanes.length - limit;
  const onSubmit = (event: SubmitEvent) => {
    event.preventDefault();
    setFrom((event.currentTarget as HTMLFormElement).querySelector("input")?.value.trim() ?? "");
  };
  return (
    <div class="flow">
      {[...new Set(sorted.map((it) => it.backend.namespace))].map((namespace) => (
        <OfNamespace
          key={namespace}
          catalog={catalog}
          namespace={namespace}
          home={home}
          lanes={sorted.filter((it) => it.backend.namespace === namespace)}
          client={client}
        />
      ))}
      {hidden > 0 && (
        <p class="muted">
          {limit < MOST_LANES ? (
            <button onClick={() => setLimit(MOST_LANES)}>Show {Math.min(hidden, MOST_LANES - limit)} more</button>
          ) : (
            <>
              {hidden.toLocaleString("en")} more are not shown. <a href={listLink(FLOW, home)}>Filter them</a> by host
              or Service.
            </>
          )}
        </p>
      )}
      <form class="toolbar" onSubmit={onSubmit}>
        <input aria-label="Client pod" placeholder="Pod, or namespace/pod" />
        <button>Check from this pod</button>
        <span class="muted">Rates cover the last minute, and all ports of a route's Service.</span>
      </form>
      <Problem error={client.error} />
    </div>
  );
}

function OfNamespace({
  catalog,
  namespace,
  home,
  lanes,
  client,
}: {
  catalog: Catalog;
  namespace: string;
  home: string;
  lanes: Lane[];
  client: Client;
}) {
  const services = useReadable<Service>(catalog.get("services"), namespace);
  const own = useReadable<NetworkPolicy>(catalog.get(POLICIES), namespace);
  const namespaceLabels = useNamespaceLabels(namespace);
  const proxy = { ...PROXY, namespaceLabels: useNamespaceLabels(PROXY.namespace) };
  const isProxied = lanes.some((lane) => lane.entries.some((it) => it.route.isBuiltIn));
  // A server of an earlier release ignores `report`, and sends one Service.
  const query = { report: "traffic", limit: "1" };
  const traffic = useRequestIf<{ rates?: Rate[] }>(
    isProxied && services.isComplete,
    pathOf({ ...PODS, plural: "services" }, namespace),
    10,
    query,
  );
  useReviews(namespace);
  const mayDiagnose = isProxied && review(namespace, { verb: "list", group: "", resource: "pods" });
  const diagnosis = useRequestIf<Partial<Report>>(mayDiagnose, pathOf(PODS, namespace), 10, PROBLEMS);
  const others = client.peer && client.peer.namespace !== namespace ? client.policies : [];
  const policies = own.isComplete && others ? [...own.objects, ...others] : undefined;
  const shared = {
    catalog,
    services,
    policies,
    namespaceLabels,
    proxy,
    client: client.peer,
    rates: traffic.data?.rates,
    findings: diagnosis.data?.findings,
    showsNamespace: namespace !== home,
  };
  return (
    <>
      <Problem error={services.error ?? own.error} />
      {lanes.map((lane) => (
        <LaneView key={lane.key} lane={lane} {...shared} />
      ))}
      {traffic.error && (
        <p class="muted">
          Rates are {traffic.data ? "out of date" : "not known"}: {clipped(traffic.error.message)}
        </p>
      )}
      {own.isForbidden && (
        <p class="muted">NetworkPolicies are not checked: you may not list them in {clipped(namespace)}.</p>
      )}
      {!others && <p class="muted">NetworkPolicies are not checked: those of the client's namespace are not known.</p>}
    </>
  );
}
