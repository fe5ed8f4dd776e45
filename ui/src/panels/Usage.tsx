// CPU and memory of a node or of some pods over the last hour.

import { useAccess } from "../api/access";
import { ApiError, request } from "../api/client";
import { usePolled } from "../api/poll";
import { type KubeObject, type Location, metricsOf, pathTo } from "../api/resources";
import { Chart, type Line } from "../widgets/Chart";
import { Problem } from "../widgets/Problem";
import { Section } from "../widgets/Section";

const SHOWN = 6;

/** Seconds since 1970, cores, bytes. */
type Sample = [number, number, number];

interface Props {
  of: Location;
  objects: KubeObject[];
}

export function Usage(props: Props) {
  const may = useAccess(props.objects[0]?.metadata?.namespace);
  return may("get", metricsOf(props.of).group, props.of.plural) ? <Graphs {...props} /> : null;
}

function Graphs({ of, objects }: Props) {
  const shown = objects.slice(0, SHOWN);
  const load = async (object: KubeObject, signal: AbortSignal) => {
    const path = pathTo(metricsOf(of), object);
    const history = await request<{ samples?: Sample[] }>(path, { query: { report: "history" }, signal }).catch(
      (error: unknown) => {
        if (error instanceof ApiError && error.status === 404) return { samples: [] };
        throw error;
      },
    );
    if (!history.samples)
      throw new ApiError(404, "An installed metrics server provides metrics.k8s.io, and it keeps no history.");
    return { label: object.metadata?.name ?? "", samples: history.samples };
  };
  const key = shown.map((it) => it.metadata?.uid).join();
  const { data = [], error } = usePolled(key, 15, (signal) => Promise.all(shown.map((it) => load(it, signal))));
  const lines = (index: 1 | 2): Line[] =>
    data.map(({ label, samples }) => ({ label, points: samples.map((it) => [it[0], it[index]]) }));
  return (
    <Section title="Usage" note={objects.length > SHOWN && `${SHOWN} of ${objects.length} pods`}>
      <Problem error={error} />
      <div class="charts">
        <Chart title="CPU" unit="cores" lines={lines(1)} />
        <Chart title="Memory" unit="bytes" lines={lines(2)} />
      </div>
    </Section>
  );
}
