# Turns exported objects into what Velero would create, in its order.
def priorities: ["StorageClass", "PersistentVolume", "PersistentVolumeClaim", "ServiceAccount", "Secret", "ConfigMap", "LimitRange", "Pod", "ReplicaSet", "Endpoints", "Service"];

def strip:
  del(.status, .metadata["uid", "resourceVersion", "generation", "generateName", "creationTimestamp", "ownerReferences"])
  | if .kind == "Pod" then
      del(.spec["nodeName", "priority"])
    elif .kind == "Service" and .spec.clusterIP != "None" then
      del(.spec["clusterIP", "clusterIPs", "healthCheckNodePort"], .spec.ports[]?.nodePort)
    elif .kind | startswith("PersistentVolume") then
      del(.spec.claimRef["uid", "resourceVersion"], .metadata.annotations["pv.kubernetes.io/" + ("bind-completed", "bound-by-controller")])
    elif .type == "kubernetes.io/service-account-token" then
      del(.data["token", "ca.crt"], .metadata.annotations["kubernetes.io/service-account.uid"])
    else . end;

# A volume belongs to its claim's namespace, and other cluster-scoped objects are named after theirs.
.items
| map(select((.metadata.namespace // .spec.claimRef.namespace // .metadata.name) == $namespace) | strip)
| sort_by(.kind as $kind | [(priorities | index($kind) // length), $kind])[]
