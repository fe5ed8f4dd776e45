// One port of a Service, from left to right: routes, their traffic, the Service, its policies, pods and nodes.

import type { Pod, Service } from "kubernetes-types/core/v1";
import type { EndpointSlice } from "kubernetes-types/discovery/v1";
import type { NetworkPolicy } from "kubernetes-types/networking/v1";
import type { ComponentChildren } from "preact";
import { type Readable, useReadable, useRequestIf } from "../api/readable";
import { type Catalog, pathOf, PODS } from "../api/resources";
import { amount, clipped, count, type Tone } from "../format";
import type { Finding } from "../overview/finding";
import { objectLink } from "../state/route";
import { Badge } from "../widgets/Badge";
import { selectorText } from "../workloads/workload";
import { resolve, type Resolved, SERVICE_LABEL } from "./backend";
import { hopsOf, type Lane, otherPorts, type Rate, type Traffic, trafficOf } from "./lanes";
import { Pods, Policies } from "./Pods";
import type { Peer } from "./policy";
import { findingOf, ROUTE_KINDS } from "./routes";

const ROUTES = 4;
const RULES = 4;
const SAMPLES = 20;

interface Props {
  lane: Lane;
  catalog: Catalog;
  services: Readable<Service>;
  policies?: NetworkPolicy[];
  namespaceLabels?: Record<string, string>;
  proxy: Peer;
  /** The pod that the user has named, in place of the routes. */
  client?: Peer;
  rates?: Rate[];
  findings?: Finding[];
  showsNamespace: boolean;
}

function Box({ kind, tone = "", children }: { kind: string; tone?: Tone; children: ComponentChildren }) {
  return (
    <div class={`box ${tone}`}>
      <p class="kind">{kind}</p>
      {children}
    </div>
  );
}

export function LaneView({
  lane,
  catalog,
  services,
  policies,
  namespaceLabels,
  proxy,
  client,
  rates,
  findings,
  showsNamespace,
}: Props) {
  const { namespace, service: name, port } = lane.backend;
  const service = services.objects.find((it) => it.metadata?.name === name);
  const labelSelector = selectorText({ matchLabels: service?.spec?.selector });
  const slices = useReadable<EndpointSlice>(service && catalog.get("endpointslices.discovery.k8s.io"), namespace, {
    labelSelector: `${SERVICE_LABEL}=${name}`,
  });
  const pods = useReadable(labelSelector ? catalog.get("pods") : undefined, namespace, {
    labelSelector,
    fieldSelector: "status.phase!=Succeeded,status.phase!=Failed",
    table: "metadata",
  });
  const query = { labelSelector, fieldSelector: "status.phase=Running", limit: String(SAMPLES) };
  const samples =
    useRequestIf<{ items: Pod[] }>(pods.rows.length > 0, pathOf(PODS, namespace), 15, query).data?.items ?? [];
  const isKnown = services.isComplete && (!service || slices.isComplete);
  const isHidden = services.isForbidden || slices.isForbidden;
  const resolved: Resolved = isKnown
    ? resolve(lane.backend, service, slices.objects)
    : { endpoints: [], note: isHidden ? "You may not see its endpoints." : "Loading…" };
  const entries = client ? [] : lane.entries;
  const from = client ?? (entries.some((it) => it.route.isBuiltIn) ? proxy : undefined);
  const hops = isKnown
    ? hopsOf({ namespace, namespaceLabels, resolved, rows: pods.rows, samples, policies, client: from })
    : [];
  const { problem } = resolved;
  // The rate is that of all ports of the Service, and would suggest that this one works.
  const hasRate = !(service && problem?.at === "service");
  const declared = otherPorts(resolved, samples);
  const label = clipped(`${name}${port === undefined ? "" : `:${port}`}`);
  return (
    <div class="lane" role="group" aria-label={`Service ${label}`}>
      <div class="sources">
        {entries.slice(0, ROUTES).map((entry) => (
          <Entry
            key={entry.route.object.metadata?.uid}
            {...entry}
            finding={findingOf(entry.route, findings)}
            traffic={
              rates && hasRate && entry.route.isBuiltIn && entry.route.namespace === namespace
                ? trafficOf(rates, name, entry.route)
                : undefined
            }
          />
        ))}
        {entries.length > ROUTES && <p class="muted">and {count(entries.length - ROUTES, "more route")}</p>}
        {entries.length === 0 && (
          <div class="source">
            <Box kind={client ? "Pod" : "Client"}>
              {client ? (
                <a href={objectLink("pods", { metadata: client })}>{clipped(`${client.namespace}/${client.name}`)}</a>
              ) : (
                "Any client"
              )}
              {!client && <p class="muted">No route leads to this port.</p>}
            </Box>
            <div class="arrow" />
          </div>
        )}
      </div>
      <Box
        kind={showsNamespace ? `Service in ${clipped(namespace)}` : "Service"}
        tone={problem?.at === "service" ? "bad" : ""}
      >
        {service ? <a href={objectLink("services", service)}>{label}</a> : label}
        {resolved.port && (
          <ul class="muted">
            <li>{service?.spec?.clusterIP === "None" ? "headless" : service?.spec?.clusterIP}</li>
            <li>
              to port {resolved.port.targetPort}
              {resolved.port.protocol !== "TCP" && `/${resolved.port.protocol}`}
            </li>
          </ul>
        )}
        {problem?.at === "service" && <p class="why">{clipped(problem.message)}</p>}
        {declared.length > 0 && <p class="hint">The pods declare only port {declared.join(", ")}.</p>}
      </Box>
      {problem?.at !== "service" && (
        <>
          <Policies hops={hops} from={client ? "pod" : from && "proxy"} isBroken={!!problem} />
          <div class="targets">
            {problem && (
              <Box kind="Pods" tone="bad">
                <p class="why">{clipped(problem.message)}</p>
              </Box>
            )}
            {resolved.note && (
              <Box kind="Pods">
                <p>{clipped(resolved.note, 400)}</p>
              </Box>
            )}
            <Pods hops={hops} namespace={namespace} />
          </div>
        </>
      )}
    </div>
  );
}

function Entry({ route, rules, traffic, finding }: Lane["entries"][number] & { traffic?: Traffic; finding?: Finding }) {
  const problem = finding ? `${finding.reason}: ${finding.cause}` : route.problem;
  const percent = (rate: number) => amount((100 * rate) / (traffic?.total ?? NaN), "percent");
  return (
    <div class="source">
      <Box kind={route.kind} tone={finding?.severity === "problem" ? "bad" : problem ? "warn" : ""}>
        <a href={objectLink(ROUTE_KINDS[route.kind], route.object)}>{clipped(route.name)}</a>
        <ul>
          {rules.slice(0, RULES).map(({ hosts: [host = "", ...others], match, share }, index) => (
            <li key={index}>
              <b>{clipped(host === "*" ? "any host" : host)}</b>
              {others.length > 0 && ` +${others.length}`} {clipped(match, 80)}
              {share !== undefined && <span class="muted"> {amount(100 * share, "percent")}</span>}
            </li>
          ))}
          {rules.length > RULES && <li class="muted">and {count(rules.length - RULES, "more rule")}</li>}
        </ul>
        {problem && <p class="hint">{clipped(problem, 400)}</p>}
      </Box>
      <div class={`arrow ${traffic?.serverErrors ? "bad" : ""}`}>
        <div class="above">
          {traffic && (traffic.total > 0 ? <b>{amount(traffic.total, "")} req/s</b> : <span class="muted">idle</span>)}
        </div>
        <div class="below">
          {!!traffic?.serverErrors && <Badge text={`${percent(traffic.serverErrors)} 5xx`} tone="bad" />}
          {!!traffic?.clientErrors && <Badge text={`${percent(traffic.clientErrors)} 4xx`} tone="warn" />}
        </div>
      </div>
    </div>
  );
}
