// CPU and memory of pods or nodes, as columns of their table.

import { useMemo } from "preact/hooks";
import { amount, quantity } from "../format";
import type { Extra } from "../widgets/fields";
import { useAccess } from "./access";
import { request } from "./client";
import { keyOf, type Row } from "./live";
import { usePolled } from "./poll";
import { type KubeObject, metricsOf, pathOf, PODS } from "./resources";

type Usage = Record<"cpu" | "memory", string>;

interface Metrics extends KubeObject {
  usage?: Usage;
  containers?: { usage: Usage }[];
}

interface Options {
  labelSelector?: string;
  /** False until the table has its first rows, so that the metrics of all pods do not compete with them. */
  isDue?: boolean;
}

/** None for other resources, or if the user may not read the metrics. */
export function useUsageColumns(
  resource: string | undefined,
  namespace: string | undefined,
  { labelSelector, isDue = true }: Options,
): Extra[] {
  const of = metricsOf({ ...PODS, plural: resource ?? "" });
  const isWanted = useAccess(namespace)("list", of.group, of.plural) && (resource === "pods" || resource === "nodes");
  const path = pathOf(of, namespace);
  const { data, error } = usePolled(`${isWanted && isDue} ${path} ${labelSelector}`, 15, async (signal) => {
    if (!isWanted || !isDue) return undefined;
    const { items } = await request<{ items: Metrics[] | null }>(path, { query: { labelSelector }, signal });
    const total = ({ usage, containers = usage ? [{ usage }] : [] }: Metrics, name: keyof Usage) =>
      containers.reduce((sum, it) => sum + quantity(it.usage[name]), 0);
    return new Map(items?.map((it) => [keyOf(it), { cpu: total(it, "cpu"), memory: total(it, "memory") }]));
  });
  const isShown = isWanted && (!error || error.isTemporary);
  return useMemo(() => {
    const column = (name: string, key: keyof Usage, text: (used: number) => string): Extra => {
      const order = (row: Row) => data?.get(keyOf(row.object))?.[key] ?? -1;
      return { name, order, value: (row) => (order(row) < 0 ? "<none>" : text(order(row))) };
    };
    const cpu = column("CPU", "cpu", (cores) => `${Math.ceil(cores * 1000)}m`);
    return isShown ? [cpu, column("Memory", "memory", (bytes) => amount(bytes, "bytes"))] : [];
  }, [data, isShown]);
}
