// The last hops of a lane: what NetworkPolicies do to it, and its pods on their nodes.

import { useAccess } from "../api/access";
import { clipped, count, type Tone } from "../format";
import { objectLink } from "../state/route";
import { Badge } from "../widgets/Badge";
import { POLICIES } from "./client";
import type { Hop } from "./lanes";
import { SEVERITY, type Verdict } from "./policy";

const NODES = 4;
const PODS = 3;
const NAMED_POLICIES = 3;

const LOOKS: Record<Verdict["state"], [string, Tone]> = {
  open: ["", ""],
  allowed: ["Allowed by", "good"],
  depends: ["Limited by", "warn"],
  blocked: ["Blocked by", "bad"],
};

function explanation({ state, direction }: Verdict, from: "pod" | "proxy" | undefined): string {
  if (state === "allowed") return "";
  if (state === "depends" && from === "proxy")
    return "The proxy passes only if a rule covers the nodes' addresses, or kube-system and this port.";
  if (state === "depends")
    return from
      ? "It depends on addresses, ports or labels that are not known here."
      : "Only some clients are allowed.";
  if (from === "proxy") return "No rule allows the proxy.";
  return `No ${direction} rule allows ${from ? "this connection" : "this port"}.`;
}

/** The arrow from the Service to its pods, with the worst verdict. */
export function Policies({ hops, from, isBroken }: { hops: Hop[]; from?: "pod" | "proxy"; isBroken: boolean }) {
  const verdicts = hops.flatMap((it) => it.verdict ?? []);
  const state = SEVERITY.findLast((it) => verdicts.some((verdict) => verdict.state === it)) ?? "open";
  const worst = verdicts.filter((it) => it.state === state);
  const policies = [...new Set(worst.flatMap((it) => it.policies))];
  const [text, tone] = LOOKS[state];
  return (
    <div class={`arrow ${isBroken || state === "blocked" ? "bad cut" : ""}`}>
      {from === "pod" && verdicts.length === 0 && !isBroken && (
        <div class="box policy">
          <p class="kind">NetworkPolicy</p>
          <p class="muted">Not checked.</p>
        </div>
      )}
      {worst[0] && text && (
        <div class={`box policy ${tone}`}>
          <p class="kind">{text} NetworkPolicy</p>
          {policies.slice(0, NAMED_POLICIES).map((it) => (
            <a key={it.metadata?.uid} href={objectLink(POLICIES, it)}>
              {clipped(it.metadata?.name ?? "")}
            </a>
          ))}
          {policies.length > NAMED_POLICIES && <p>and {policies.length - NAMED_POLICIES} more</p>}
          <p class="muted">
            {worst.length < verdicts.length && `For ${worst.length} of ${verdicts.length} pods. `}
            {explanation(worst[0], from)}
          </p>
        </div>
      )}
    </div>
  );
}

export function Pods({ hops, namespace }: { hops: Hop[]; namespace: string }) {
  const may = useAccess(undefined);
  const nodes = new Map<string | undefined, Hop[]>();
  for (const hop of hops) if (!nodes.get(hop.node)?.push(hop)) nodes.set(hop.node, [hop]);
  const shown = [...nodes].slice(0, NODES);
  return (
    <>
      {shown.map(([node, pods]) => (
        <div key={node ?? ""} class="box node">
          <p class="kind">
            {node && "Node "}
            {node && may("get", "", "nodes", node) ? (
              <a href={objectLink("nodes", { metadata: { name: node } })}>{clipped(node)}</a>
            ) : (
              clipped(node ?? "On no node")
            )}
          </p>
          <ul>
            {pods.slice(0, PODS).map(({ pod, address, status, isReady, verdict }) => (
              <li key={pod ?? address}>
                {pod ? (
                  <a href={objectLink("pods", { metadata: { namespace, name: pod } })}>{clipped(pod)}</a>
                ) : (
                  clipped(address)
                )}
                {isReady && verdict?.state === "blocked" ? (
                  <Badge text="Blocked" tone="bad" />
                ) : (
                  <Badge text={clipped(status, 28)} />
                )}
              </li>
            ))}
            {pods.length > PODS && <li class="muted">and {count(pods.length - PODS, "more pod")}</li>}
          </ul>
        </div>
      ))}
      {shown.some(([, pods]) => pods.length > PODS) || nodes.size > NODES ? (
        <p class="muted">
          {hops.filter((it) => it.isReady).length.toLocaleString("en")} of {count(hops.length, "pod")} ready, on{" "}
          {count([...nodes.keys()].filter(Boolean).length, "node")}
        </p>
      ) : null}
    </>
  );
}
