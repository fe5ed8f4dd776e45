// Claims and volumes. Pure.

import type { PersistentVolume, PersistentVolumeClaim } from "kubernetes-types/core/v1";
import { type Block, link, linkTo, others, selector, type Value, without } from "./model";

export const storageClass = (name?: string): Value => link("StorageClass", name, { group: "storage.k8s.io" });

export function claim({ spec = {}, status }: PersistentVolumeClaim): Block[] {
  const { volumeName, storageClassName, resources, dataSource, dataSourceRef, selector: labels, ...rest } = spec;
  return [
    {
      title: "Claim",
      facts: [
        ["Volume", link("PersistentVolume", volumeName)],
        ["Storage class", storageClass(storageClassName)],
        ["Requested", resources?.requests?.storage],
        ["Capacity", status?.capacity?.storage],
        ["Data source", linkTo(dataSourceRef ?? dataSource)],
        ["Selector", selector(labels)],
        ...others(rest),
        ...others(without(status, "phase", "capacity", "accessModes", "conditions")),
      ],
    },
  ];
}

export function volume({ spec = {}, status }: PersistentVolume): Block[] {
  const { claimRef, storageClassName, capacity, ...rest } = spec;
  const { name, namespace } = claimRef ?? {};
  return [
    {
      title: "Volume",
      facts: [
        ["Claim", link("PersistentVolumeClaim", name, { namespace, text: `${namespace}/${name}` })],
        ["Storage class", storageClass(storageClassName)],
        ["Capacity", capacity?.storage],
        ...others(rest),
        ...others(without(status, "phase")),
      ],
    },
  ];
}
