#!/usr/bin/env bash
# What a lab cannot show: AppArmor, huge pages, and crun under cgroup v2.
# shellcheck disable=SC2016 # variables in quotes are for the pod's shell
# shellcheck source=deploy/vm/lib.bash
source /opt/vm/lib.bash
inside() { kubectl exec "$1" -- sh -c "$2" 2>&1; }
profile() { echo "securityContext: {capabilities: {add: [SYS_ADMIN]}, appArmorProfile: {$1}}"; }

apparmor_parser --replace <<< 'profile no-notes flags=(attach_disconnected) { file, signal, capability, deny /notes w, }'
echo 8 > /proc/sys/vm/nr_hugepages
mkdir -p /etc/caravel/runtimes && ln -sf /usr/bin/crun /etc/caravel/runtimes/crun
kubectl create --validate=false -f - > /dev/null <<< '{"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "crun"}, "handler": "crun"}'

sleeper default '' "$(profile 'type: RuntimeDefault')"
sleeper local '' "$(profile 'type: Localhost, localhostProfile: no-notes')"
sleeper missing '' "$(profile 'type: Localhost, localhostProfile: absent')"
sleeper crun 'runtimeClassName: crun' "$(profile 'type: RuntimeDefault'), resources: {limits: {memory: 64Mi}}"
sleeper users 'hostUsers: false, automountServiceAccountToken: false' "$(profile 'type: RuntimeDefault')"
sleeper old-kernel 'hostUsers: false'
sleeper pages 'volumes: [{name: pages, emptyDir: {medium: HugePages}}]' \
  'volumeMounts: [{name: pages, mountPath: /pages}], resources: {limits: {hugepages-2Mi: 4Mi, memory: 64Mi}}'
ready default local crun users pages

for pod in default crun users; do
  is "$(inside "$pod" 'echo $(cat /proc/1/attr/current /proc/self/attr/current)')" 'caravel-default (enforce) caravel-default (enforce)' "$pod"
  has "$(inside "$pod" 'mount -t tmpfs none /tmp || true')" denied
done
has "$(inside local 'touch /other && touch /notes || true')" '/notes: Permission denied'
until_ok 60 prints 'apparmor profile not found absent' events missing
say "ok AppArmor confines containers and execs"

is "$(inside crun 'cat /sys/fs/cgroup/memory.max')" 67108864
has "$(crun --root "$(dirname "$(find /run/caravel/containers -name oci)")/oci" list)" running
say "ok crun runs a pod"

has "$(inside users 'cat /proc/self/uid_map')" 65536
# Debian 12 has Linux 6.1, where a tmpfs such as the token's has no ID-mapped mounts.
until_ok 60 prints 'hostUsers: false needs Linux 6.3' events old-kernel
say "ok a user namespace, and the reason where the kernel is too old"

is "$(kubectl get node caravel-vm -o jsonpath='{.status.allocatable.hugepages-2Mi}')" 16Mi
inside pages 'fallocate -l 4194304 /pages/a && ! fallocate -l 2097152 /pages/b'
is "$(inside pages 'stat -f -c %S /pages')" 2097152
is "$(cat /sys/fs/cgroup/caravel/kubepods/besteffort/pod*/hugetlb.2MB.max | sort -u)" 0 'pods that request none'
say "ok huge pages are advertised, mounted and limited"

kubectl delete pod default local missing crun users old-kernel pages --timeout=240s > /dev/null
is "$(< /sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages)" 8
echo 0 > /proc/sys/vm/nr_hugepages
