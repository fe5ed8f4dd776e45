// Follows what the overview's figures count. Pods come as table rows, which are a fraction of their size.

import type { Node } from "kubernetes-types/core/v1";
import { type Readable, useReadable } from "../api/readable";
import type { Catalog, KubeObject } from "../api/resources";

export interface Observed {
  pending: Readable<KubeObject>;
  running: Readable<KubeObject>;
  nodes: Readable<Node>;
}

export function useObserved(catalog: Catalog, namespace: string): Observed {
  const inPhase = (phase: string) => ({ fieldSelector: `status.phase=${phase}`, table: "metadata" }) as const;
  return {
    pending: useReadable(catalog.get("pods"), namespace, inPhase("Pending")),
    running: useReadable(catalog.get("pods"), namespace, inPhase("Running")),
    nodes: useReadable<Node>(catalog.get("nodes"), ""),
  };
}
