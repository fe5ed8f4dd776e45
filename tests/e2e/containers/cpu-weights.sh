#!/usr/bin/env bash
# The cgroup of each QoS class has the CPU weight that the kubelet gives it, and follows its pods.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
trap 'kubectl delete namespace "$NS" --wait=false > /dev/null' EXIT
pod() { # NAME RESOURCES
  k apply -f - > /dev/null << END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {nodeName: node-1, containers: [{name: c, image: 'pause:3.9', resources: $2}]}
END
  k wait pod "$1" --for=condition=Ready --timeout=60s > /dev/null
}
if [[ -d /sys/fs/cgroup/cpu ]]; then
  root=/sys/fs/cgroup/cpu/ file=cpu.shares least=2 half_cpu=512
else
  root=/sys/fs/cgroup/ file=cpu.weight least=1 half_cpu=20
fi
weighs() { is "$(< "$kubepods/$1/$file")" "$2" "$file of $1"; } # CLASS WEIGHT

pod idle '{}'
uid=$(k get pod idle -o jsonpath='{.metadata.uid}')
kubepods=$(find "$root" -type d -name "pod$uid" -print -quit 2> /dev/null || true)
kubepods=${kubepods%/besteffort/*}
eventually 10 weighs besteffort $least
ok 'BestEffort pods together have the least weight'

pod one '{requests: {cpu: 250m}}'
pod two '{requests: {cpu: 250m}}'
eventually 90 weighs burstable $half_cpu
k delete pod one two > /dev/null
eventually 30 weighs burstable $least
ok 'Burstable pods together weigh what they request'
