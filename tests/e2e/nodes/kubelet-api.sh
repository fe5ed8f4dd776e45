#!/usr/bin/env bash
# What a node shows to add-ons: container IDs, log links, endpoints, metrics and statistics.
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
NS=default
node() { lab exec node-1 -- "$@"; }
page() { api "/api/v1/nodes/node-1/proxy/$1"; }

k create -f - > /dev/null <<< '{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
  "spec": {"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Mi"}}}}'
data='volumeMounts: [{name: data, mountPath: /data}]' claim='volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]'
pod app "$idle, $data, resources: {limits: {cpu: 500m}}" \
  "$claim, securityContext: {runAsUser: 1000, runAsGroup: 3000, supplementalGroups: [4000]}"
pod agent "$idle, securityContext: {privileged: true}"
ready app agent

id=$(field pod/app '.status.containerStatuses[0].containerID')
[[ $id =~ ^caravel://[0-9a-f]{64}$ ]] || die "the container's ID is $id"
node test -L "/var/log/containers/app_${NS}_main-${id#*://}.log"
is "$(field pod/app '.status.containerStatuses[0].user.linux')" '{"gid":3000,"supplementalGroups":[3000,4000],"uid":1000}'
has "$(k exec agent -- cat /proc/1/cgroup)" "/pod$(field pod/agent .metadata.uid)/"
ok 'IDs, users, and the cgroup path of a privileged container'

has "$(page configz)" '"maxPods":110'
has "$(page flagz)" node-name=node-1
has "$(page statusz)" 'Binary version: 1.'
has "$(page metrics/slis)" 'kubernetes_healthcheck{name="ping",type="healthz"} 1'
has "$(page runningpods/)" '"name":"agent"'
series() { page "$1" | grep -E "^$2" > /dev/null || { echo "/$1 lacks $2"; return 1; }; }
for wanted in "container_spec_cpu_quota\{container=\"main\",id=\"/.*/${id#*://}\".* 50000$" \
  'container_memory_working_set_bytes\{container="",.*pod="app"' 'container_fs_limit_bytes\{container="",id="/",.*device="[^"]' \
  'container_fs_reads_total\{container="main",.*device="[^"]' 'container_network_receive_bytes_total\{.*pod="app",interface="eth0"'; do
  eventually 30 series metrics/cadvisor "$wanted"
done
metrics=$(page metrics)
for wanted in kubelet_{pod_start,pod_worker,pleg_relist,cgroup_manager,runtime_operations}_duration_seconds_bucket \
  storage_operation_duration_seconds_count volume_manager_total_volumes rest_client_requests_total kubelet_certificate_manager_client_ttl; do
  has "$metrics" $'\n'"$wanted"
done
summary() {
  page stats/summary | python3 -c '
import json, sys
summary = json.load(sys.stdin)
node, pod = summary["node"], next(pod for pod in summary["pods"] if pod["podRef"]["name"] == "app")
assert node["network"]["rxBytes"] and node["fs"]["inodesFree"] and node["rlimit"]["curproc"] and node["memory"]["rssBytes"]
assert {"kubelet", "pods"} == {container["name"] for container in node["systemContainers"]}
assert ["data"] == [volume["pvcRef"]["name"] for volume in pod["volume"] if "pvcRef" in volume]
assert 0 < pod["containers"][0]["logs"]["usedBytes"] <= pod["ephemeral-storage"]["usedBytes"]'
}
eventually 60 summary
k delete pod app --timeout=60s > /dev/null
eventually 30 series metrics 'kubelet_terminated_containers_total\{container_type="container",exit_code="137"'
ok "the kubelet's endpoints and statistics"
