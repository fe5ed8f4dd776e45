#!/usr/bin/env bash
# What a node shows to add-ons, what it sets up and enforces by itself, and that it is Ready only if a container can run.
# seconds: 35
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
trap 'rm -rf "$work"; kubectl delete namespace "$NS" --wait=false > /dev/null' EXIT
node() { lab exec node-1 -- "$@"; }
page() { kubectl get --raw "/api/v1/nodes/node-1/proxy/$1"; }
field() { k get "$1" -o "jsonpath={$2}"; }
pod() { # NAME CONTAINER-FIELDS SPEC-FIELDS
  k apply -f - > /dev/null << END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {terminationGracePeriodSeconds: 1, $3,
  containers: [{name: main, image: "${image:-busybox:1.36}", command: [sh, -c, "echo hello; exec sleep 3600"], $2}]}
END
}
ready() { k wait --for=condition=Ready "${@/#/pod/}" --timeout=90s > /dev/null; }

# The daemon starts as under a strict init system without shared mounts.
lab stop node-1 > /dev/null
node mount --make-rprivate /
one_cpu=$(sed -n 's/^Cpus_allowed_list:\s*\([0-9]*\).*/\1/p' /proc/self/status)
(umask 077 && taskset -c "$one_cpu" "$CARAVEL" lab start --dir "$LAB" node-1 > /dev/null)

python3 - "$IMAGES/busybox.tar" "$work/volume.tar" << 'END'
import hashlib, io, json, sys, tarfile
with tarfile.open(sys.argv[1]) as base, tarfile.open(sys.argv[2], "w") as new:
    entry = json.load(base.extractfile("manifest.json"))[0]
    config = json.load(base.extractfile(entry["Config"]))
    config["config"]["Volumes"] = {"/etc": {}, "/store": {}}
    text = json.dumps(config).encode()
    entry.update(Config=hashlib.sha256(text).hexdigest() + ".json", RepoTags=["example.test/volume:1"])
    files = {name: base.extractfile(name).read() for name in entry["Layers"]}
    for name, data in {**files, entry["Config"]: text, "manifest.json": json.dumps([entry]).encode()}.items():
        info = tarfile.TarInfo(name)
        info.size = len(data)
        new.addfile(info, io.BytesIO(data))
END
"$CARAVEL" lab image import --dir "$LAB" "$work/volume.tar" > /dev/null
k create -f - > /dev/null <<< '{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
  "spec": {"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Mi"}}}}'
data='volumeMounts: [{name: data, mountPath: /data}]' claim='volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]'
kubectl patch node node-1 --subresource=status -p '{"status": {"capacity": {"example.com/dongle": "4"}}}' > /dev/null
pod app "$data, resources: {limits: {cpu: 500m, example.com/dongle: 1}}" \
  "$claim, securityContext: {runAsUser: 1000, runAsGroup: 3000, supplementalGroups: [4000]}"
image=example.test/volume:1 pod agent \
  'securityContext: {privileged: true}, volumeMounts: [{name: plugin, mountPath: /plugin, mountPropagation: Bidirectional}]' \
  "nodeName: node-1, volumes: [{name: plugin, hostPath: {path: /var/lib/kubelet/plugins/$NS, type: DirectoryOrCreate}}]"
image=example.test/volume:1 pod mapped 'securityContext: {readOnlyRootFilesystem: true}' 'nodeName: node-1, hostUsers: false'
ready app agent mapped
ok 'a resource that is added to the capacity can be requested'
pod second "$data" "nodeName: node-1, $claim"

id=$(field pod/app '.status.containerStatuses[0].containerID')
[[ $id =~ ^caravel://[0-9a-f]{64}$ ]] || die "the container's ID is $id"
node test -L "/var/log/containers/app_${NS}_main-${id#*://}.log"
is "$(field pod/app '.status.containerStatuses[0].user.linux')" '{"gid":3000,"supplementalGroups":[3000,4000],"uid":1000}'
has "$(k exec agent -- cat /proc/1/cgroup)" "/pod$(field pod/agent .metadata.uid)/"
ok 'IDs, users, and the cgroup path of a privileged container'

is "$(field node/node-1 .status.capacity.cpu)" "$(getconf _NPROCESSORS_ONLN)"
all_cpus=$(taskset -c 0-1023 grep Cpus_allowed_list /proc/self/status)
is "$(k exec app -- grep -h Cpus_allowed_list /proc/1/status /proc/self/status | sort -u)" "$all_cpus"
is "$(k exec app -- cat /var/run/secrets/kubernetes.io/serviceaccount/namespace)" "$NS"
k exec agent -- sh -c 'mkdir /plugin/volume && mount -t tmpfs volume /plugin/volume && touch /plugin/volume/file'
node test -e "/var/lib/kubelet/plugins/$NS/volume/file"
k exec agent -- umount /plugin/volume
ok "containers do not inherit the daemon's affinity and umask, and their mounts propagate"

k exec agent -- sh -c 'cd /store && mkdir l u w m && mount -t overlay o -o lowerdir=l,upperdir=u,workdir=w m && touch m/file'
is "$(k exec mapped -- sh -c 'touch /store/file && stat -c %u /store /store/file /etc/passwd' | xargs)" '0 0 0'
ok "an image's VOLUME has the image's files, and can hold an overlay"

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
ok "the kubelet's endpoints and statistics"

eventually 60 shows 'ReadWriteOncePod access mode and is already in use' k get events --field-selector involvedObject.name=second
k delete pod app --timeout=60s > /dev/null
ready second
eventually 30 series metrics 'kubelet_terminated_containers_total\{container_type="container",exit_code="137"'
ok 'a second pod gets a ReadWriteOncePod claim only after the first'

mkdir "$work"/{path,lower,scratch}
ln -s "$(command -v nft)" "$work/path/nft"
report=$(node env PATH="$work/path" "$CARAVEL" check) || die "$report"
has "$report" 'runs in /var/lib/caravel/node'
k delete pods --all --timeout=60s > /dev/null
lab stop node-1 > /dev/null
layers=/var/lib/caravel/node/containers
node mount -t tmpfs scratch "$work/scratch"
node mkdir "$work"/scratch/{u,w}
node mount -t overlay overlay -o "lowerdir=$work/lower,upperdir=$work/scratch/u,workdir=$work/scratch/w" $layers
lab start node-1 > /dev/null
shows 'cannot hold the writable layer' node "$CARAVEL" check
condition() { field node/node-1 ".status.conditions[?(@.type==\"Ready\")].$1"; }
eventually 60 shows 'set node-data-dir to' condition message
is "$(condition status)" False
node umount --lazy $layers "$work/scratch"
eventually 60 shows True condition status
ok 'a node whose data directory cannot hold containers says so, and is NotReady until it can'
