#!/usr/bin/env bash
# A cluster with kubeadm's certificates and static pods moves to Caravel, back and again, and the real `kubeadm reset` costs no volume.
# Argo CD, with its redis, sees no change. OBJECTS=10000 adds that many ConfigMaps before the second move, whose times are printed.
# long: 250 data
# tags: own-lab heavy
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/migration/machines.bash
source "$(dirname "${BASH_SOURCE[0]}")/machines.bash"
# shellcheck source=tests/e2e/migration/kubeadm-cluster.bash
source "$here/kubeadm-cluster.bash"
# shellcheck source=tests/e2e/migration/argo-cd.bash
source "$here/argo-cd.bash"
volume=/var/lib/data
database $host $volume
files=$(still_files $host $volume)
kubectl apply -f "$here/hooks.yaml" > /dev/null
kubectl wait --for=condition=Ready pod/hooks --timeout=120s > /dev/null
save_tokens
start_argo_cd
save_objects "$work/before.json"

shows 'cannot ask for confirmation' inside $host caravel migrate < /dev/null
inside $host systemctl stop containerd
for word in check --yes; do shows 'containerd must respond at this socket' inside $host caravel migrate $word; done
inside $host systemctl start containerd
eventually 60 inside $host caravel migrate check
ok 'a containerd that does not respond blocks the move, also after an unanswered prompt'

# The database now counts as the client of a CSI driver, so it stops before the other pods.
inside $host mkdir -p "/var/lib/kubelet/pods/$(kubectl get pod db-0 --output 'jsonpath={.metadata.uid}')/volumeDevices/kubernetes.io~csi"
logged move inside $host interrupt migrate --yes
was_killed_in_each_step move 9
has "$(kubectl get --raw /version)" caravel
has_run $host $volume 'start stop start'
gives "$files" still_files $host $volume
for hook in exec http; do gives 'start stop' inside $host head -n 1 /var/lib/hooks/$hook; done
(($(inside $host head -n 1 /var/lib/hooks/sleep) >= 5)) || die 'the sleep hook has not run'
ok 'the server moves although each step is killed. A client of a volume stops first, and preStop hooks run'

kubectl wait --for=condition=Ready pods --all --timeout=120s > /dev/null
eventually 60 shows 10.244.0. kubectl get pod db-0 --output 'jsonpath={.status.podIP}'
gives '' kubectl get pods --namespace kube-system --output name
argo_cd_sees_no_change
are_objects_kept "$work/before.json" move
shows Unauthorized inside $host kubectl --kubeconfig /etc/kubernetes/controller-manager.conf get --raw /api/v1/nodes --v 6
inside $host systemctl start kubelet
lacks kubelet inside $host ps -e -o comm
ok "the objects and the CNI plugin stay, and kubeadm's components cannot return"

logged revert inside $host interrupt migrate revert --yes
was_killed_in_each_step revert 5
lacks caravel kubectl get --raw /version
has_run $host $volume 'start stop start stop start'
gives "$files" still_files $host $volume
eventually 30 kubectl create configmap write-back
kubectl wait --for=condition=Ready pods --all --timeout=120s > /dev/null
argo_cd_sees_no_change
are_objects_kept "$work/before.json" revert
stop_argo_cd
ok 'the revert survives a kill in each step'

kubectl delete pod hooks --now > /dev/null
kubectl run once --image busybox:1.36 --restart Never -- sh -c 'trap exit TERM; sleep 9999 & wait' > /dev/null
kubectl wait --for=condition=Ready pod/once --timeout=120s > /dev/null
: "${OBJECTS:=300}"
seq "$OBJECTS" | jq -c '{apiVersion: "v1", kind: "ConfigMap", metadata: {name: "many-\(.)", labels: {many: ""}}, data: {text: ("a" * 1000)}}' |
  kubectl create --validate=false -f - > /dev/null
eventually 120 inside $host caravel migrate check
began=$SECONDS
inside $host caravel migrate --yes 2>&1 | while read -r line; do
  [[ $line != @(\[*|This\ machine*|caravel:*) ]] || echo "     $((SECONDS - began)) s: $line"
done
is "$(kubectl get configmaps --selector many --output name | wc -l)" "$OBJECTS"
has_run $host $volume 'start stop start stop start stop start'
eventually 60 gives Failed kubectl get pod once --output 'jsonpath={.status.phase}'
ok "the server moves again, with $OBJECTS more objects and a load average of $(cut -d ' ' -f 1 /proc/loadavg)"

rows=$(inside $host cat $volume/rows)
has "$(inside $host cat /proc/self/mountinfo)" /volumes/kubernetes.io~local-volume/data
logged reset inside $host kubeadm reset --force --cri-socket unix://$socket
inside $host test ! -e /etc/kubernetes/kubelet.conf
has "$(inside $host cat $volume/rows)" "$rows"
kubectl delete pod db-0 > /dev/null
has_run $host $volume 'start stop start stop start stop start stop start'
gives "$files" still_files $host $volume
shows 'the old installation is gone' inside $host caravel migrate revert --yes
logged finish inside $host interrupt migrate finish --yes
ok 'kubeadm reset under a running pod costs no volume'

rotation_ends_old_credentials
kubectl get configmap write-back > /dev/null
ok 'the old kubeconfig and tokens work until the CA is rotated'
