# shellcheck shell=bash
# shellcheck disable=SC2016,SC2034 # variables in quotes are for the pod's shell; the others are for the scripts
# The lab, volumes and checks that the tests of user namespaces and of OCI runtimes share.
source "$(dirname "${BASH_SOURCE[0]}")/../support/plugins.bash"
own_lab --nodes 1
first_id() { inside "$1" 'read -r _ first _ < /proc/self/uid_map; echo $first'; }
said() { kubectl get events --field-selector "involvedObject.name=$1"; kubectl get pod "$1" --output json; }
terminal() { script -qec "kubectl exec -it $1 --container main -- sh -c 'tty; echo > /dev/stdout'" /dev/null < /dev/null; }
kubectl create secret generic key --from-literal=key=hidden > /dev/null
on node-1 'mkdir -m 700 /var/lib/kubelet/shared'
volumes='volumes: [{name: key, secret: {secretName: key, defaultMode: 0400}}, {name: host, hostPath: {path: /var/lib/kubelet/shared}}]'
mounts='volumeMounts: [{name: key, mountPath: /key}, {name: host, mountPath: /host}]'

survive() { # POD...: they keep their volumes through a reboot, and leave nothing when all pods are deleted
  local name
  lab reboot node-1
  for name; do eventually 90 gives hidden inside "$name" 'test -O /host/made && cat /key/key'; done
  kubectl delete pods --all --timeout=60s > /dev/null
  gives '' on node-1 'find /run/caravel/id-ranges /run/caravel/containers /run/caravel/sandboxes -mindepth 1'
}
