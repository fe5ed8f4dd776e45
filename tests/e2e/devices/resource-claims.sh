#!/usr/bin/env bash
# A small DRA driver offers the devices a and b on each of two nodes. One node's driver misbehaves, and the other's disappears.
# seconds: 10
# long: 35
# tags: own-lab
# shellcheck disable=SC2154,SC2016 # own_lab sets $work; variables in quotes are for the pod's shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/plugins.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/plugins.bash"
own_lab --nodes 2
sed "s|server: .*|server: ${CARAVEL_SERVERS%%,*}|" "$KUBECONFIG" > "$work/kubeconfig"
driver() { PLUGINS="env PATH=$PATH PYTHONDONTWRITEBYTECODE=1 ${PLUGINS%/*}/dra_driver.py" start_plugin "$1" "$2"; } # PROTOCOL NODE
create() { # KIND NAME SPEC
  kubectl create -f - > /dev/null <<< "apiVersion: resource.k8s.io/v1
kind: $1
metadata: {name: $2}
spec: {$3}"
}
request() { echo "devices: {requests: [{name: it, exactly: {deviceClassName: gadget, ${1:-}}}]}"; }
user() { pod "$1" "resourceClaims: [{name: gadget, $2}]" 'resources: {claims: [{name: gadget}]}'; } # POD ENTRY
gadget() { inside "$1" 'echo $GADGET_it'; }
claims() { kubectl get resourceclaims --output name | wc -l; }
delete() { kubectl delete "$@" > /dev/null; }

driver v1 node-2
eventually 60 kubectl get resourceslice node-2
eventually 60 grep -q 'DRA driver registered' "$LAB/logs/node-2.log"
kubectl cordon node-2 > /dev/null

create ResourceClaimTemplate any "spec: {$(request)}"
create ResourceClaim large "$(request "selectors: [{cel: {expression: \"device.capacity['gadget.example.com'].memory.isGreaterThan(quantity('2Gi'))
  && device.attributes['gadget.example.com'].firmware.isGreaterThan(semver('1.9.0'))\"}}]")"
user first 'resourceClaimName: large'
event FailedScheduling 'request it: device class gadget does not exist'
create DeviceClass gadget "extendedResourceName: example.com/gadget, selectors: [{cel: {expression: \"device.driver == 'gadget.example.com'\"}}]"
event FailedScheduling '1 cannot allocate all claims'
kill_plugin node-2
driver v1 node-1
user sharer 'resourceClaimName: large'; user second 'resourceClaimTemplateName: any'
ready first sharer second
is "$(gadget first) $(gadget sharer) $(gadget second) $(calls 'prepare large')" 'b b a 1'
ok "pods wait for a class and a driver, and then get devices by selector, from a template, and shared"

lab kill server-1; lab kill node-1; lab start server-1; lab start node-1
eventually 60 kubectl get --raw /readyz
user third 'resourceClaimTemplateName: any'
watch_shows 60 'cannot allocate all claims' field pod/third '{.status.conditions[0].message}'
shows 'cannot allocate all claims' "$CARAVEL" explain-pending third
delete pod second; ready third
gives a gadget third
is "$(calls 'release second-gadget-') $(calls 'prepare large')" '1 1'
eventually 30 gives 2 claims
ok "a device is allocated once, also after a restart of the server and the daemon"
end_of_main_path

lab reboot node-1
event FailedPrepareDynamicResources 'gadget.example.com is not registered'
driver v1beta1 node-1
eventually 90 gives b gadget first
eventually 90 gives a gadget third
is "$(calls 'prepare large')" 2
ok "after a reboot, pods wait for the driver and get the same devices"

create DeviceTaintRule broken 'deviceSelector: {device: b}, taint: {key: broken, effect: NoExecute}'
kubectl wait --for=delete pod/first pod/sharer --timeout=60s > /dev/null
watch_gives 30 '' field resourceclaim/large '{.status.allocation}{.metadata.finalizers}'
is "$(calls 'release large')" 1
delete devicetaintrule broken
ok "a taint evicts the pods of a device, and their claim is deallocated"

echo refuse > "$work/fault.large"
user faulty 'resourceClaimName: large'
event FailedPrepareDynamicResources 'the gadget is on fire'
echo nonsense > "$work/fault.large"
event FailedPrepareDynamicResources 'decode'
before=$(calls 'prepare large')
echo hang > "$work/fault.large"
eventually 60 gives $((before + 1)) calls 'prepare large'
delete pod third
pod extended 'restartPolicy: Always' 'resources: {limits: {example.com/gadget: 1}}'; ready extended
gives a inside extended 'echo $GADGET_container_0_request_0'
rm "$work/fault.large"; ready faulty
ok "a driver that fails, answers nonsense or hangs holds up one pod; another gets a device as an extended resource"

delete pods --all
eventually 30 gives 1 claims
gives '' on node-1 'ls /var/run/cdi'
kubectl wait --for=delete resourceslice/node-2 --timeout=60s > /dev/null
kubectl get resourceslice node-1 > /dev/null
ok "generated claims are deleted with their pods, and slices when their driver is gone"
