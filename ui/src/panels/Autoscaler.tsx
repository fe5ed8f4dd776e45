// An autoscaler's last hour: each metric with its target, the replicas, and the reason for each decision.

import type { HorizontalPodAutoscaler } from "kubernetes-types/autoscaling/v2";
import { useLive } from "../api/live";
import { useRequest } from "../api/poll";
import { AUTOSCALERS, type KubeObject, pathOf, pathTo, type Resource } from "../api/resources";
import { clock, printable, type Unit } from "../format";
import { objectLink } from "../state/route";
import { Badge } from "../widgets/Badge";
import { Chart, type Line } from "../widgets/Chart";
import { Plain } from "../widgets/Plain";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";

/** Seconds since 1970, value, target. */
type Point = [number, number, number];

interface Timeline {
  replicas: Point[];
  metrics: { name: string; unit: Unit; points: Point[] }[];
  decisions: { at: number; from: number; to: number; reason: string }[];
}

function lines(points: Point[], value: string, target: string, stepped = false): Line[] {
  return [
    { label: value, stepped, points: points.map((it) => [it[0], it[1]]) },
    { label: target, stepped, dashed: true, points: points.map((it) => [it[0], it[2]]) },
  ];
}

export function Autoscaler({ hpa }: { hpa: KubeObject }) {
  const { data, error } = useRequest<Timeline>(pathTo(AUTOSCALERS, hpa), 5, { report: "history" });
  const { minReplicas, maxReplicas } = (hpa as HorizontalPodAutoscaler).spec ?? {};
  const note = (
    <>
      <a href={objectLink("horizontalpodautoscalers.autoscaling", hpa)}>{hpa.metadata?.name}</a>, {minReplicas} to{" "}
      {maxReplicas} replicas
    </>
  );
  return (
    <Section title="Autoscaling" note={note}>
      <Problem error={error} />
      <div class="charts">
        {data?.metrics.map((it, index) => (
          <Chart key={index} title={printable(it.name)} unit={it.unit} lines={lines(it.points, "Current", "Target")} />
        ))}
        <Chart title="Replicas" unit="" lines={lines(data?.replicas ?? [], "Current", "Desired", true)} />
      </div>
      {data && data.decisions.length > 0 && (
        <div class="limited">
          <Plain columns={["Time", "Decision", "Reason"]}>
            {data.decisions.toReversed().map(({ at, from, to, reason }, index) => (
              <tr key={index}>
                <td class="nowrap">{clock(at * 1000)}</td>
                <td class="nowrap">
                  {from === to ? (
                    <span class="muted">keep {from}</span>
                  ) : (
                    <Badge text={`${from} → ${to}`} tone={to > from ? "warn" : "good"} />
                  )}
                </td>
                <td>{printable(reason)}</td>
              </tr>
            ))}
          </Plain>
        </div>
      )}
    </Section>
  );
}

/** Nothing if no autoscaler targets the object, or the user may not list them. */
export function AutoscalersOf({ resource, object }: { resource: Resource; object: KubeObject }) {
  const all = useLive<HorizontalPodAutoscaler>({ path: pathOf(AUTOSCALERS, object.metadata?.namespace) });
  const own = all.rows.find(
    ({ object: { spec } }) =>
      spec?.scaleTargetRef.kind === resource.kind && spec.scaleTargetRef.name === object.metadata?.name,
  );
  return own ? <Autoscaler hpa={own.object} /> : null;
}
