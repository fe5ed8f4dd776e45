#!/usr/bin/env bash
# Static pods from files and from a URL, through changes and restarts of the node.
# seconds: 10
# long: 60
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
export LAB=$work/lab NS=default
trap 'kill "$(< "$work/pid")" || true; lab down > /dev/null 2>&1; rm -rf "$work"' EXIT
lab up --isolated --servers 1 --nodes 1 --images "$IMAGES/busybox.tar" --node-config 'manifest-url: http://127.0.0.1:18048/pod.yaml'
eval "$(lab env)"
etc=$LAB/hosts/node-1/etc
manifest() { # NAME WORD
  echo "{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {terminationGracePeriodSeconds: 1,
    containers: [{name: c, image: 'busybox:1.36', command: [sh, -c, 'echo $2; sleep 3600']}]}}"
}
container() { k get pod "$1-node-1" -o jsonpath='{.status.containerStatuses[?(@.ready==true)].containerID}' | grep .; }
restart() { lab kill node-1 && lab start node-1; }
# By a rename: the node would report a file that it reads while it is empty.
save() { cat > "$etc/static-pods/.new" && mv "$etc/static-pods/.new" "$etc/static-pods/filed.yaml"; }
mirror() { k get pod filed-node-1 -o jsonpath='{.metadata.uid}'; }

manifest served hello > "$work/pod.yaml"
# shellcheck disable=SC2016 # for the shell on that host
lab exec node-1 -- sh -c 'echo $$ > "$0/pid"; exec /usr/bin/python3 -m http.server -b 127.0.0.1 -d "$0" 18048' "$work" > /dev/null 2>&1 &
eventually 30 test -d "$etc/static-pods"
# The node reads the URL when it starts, and then every 20 s.
if ! is_long_run; then
  eventually 30 lab exec node-1 -- curl -fs --noproxy '*' http://127.0.0.1:18048/pod.yaml
  restart
fi
manifest filed first | save
eventually 60 shows first k logs filed-node-1
manifest filed second | save
eventually 60 shows second k logs filed-node-1
eventually 60 container filed
eventually 90 container served
ok "a file and a URL are run, and a changed manifest is a new pod"

before="$(container filed) $(container served)"
echo 'kind: [' | save
watch_shows 30 'filed.yaml: ' kubectl get events --field-selector reason=InvalidStaticPod
save < /dev/null
restart
eventually 30 shows 'filed.yaml cannot be read, so its pods stay as they are: it is empty' api /api/v1/nodes/node-1/proxy/debug/warnings
manifest filed second | save
deleted=$(mirror)
k delete pod filed-node-1 --wait=false
restart
is_replaced() { local uid && uid=$(mirror) && [[ $uid != "$deleted" ]]; }
eventually 60 is_replaced
eventually 60 k exec filed-node-1 -- true
eventually 60 container filed
is "$(container filed) $(container served)" "$before"
ok "a broken or empty manifest, a deleted mirror and a restart of the node leave the containers alone"
end_of_main_path

lab kill node-1
rm "$etc/static-pods/filed.yaml"
echo '{kind: PodList, items: []}' > "$work/pod.yaml"
lab start node-1
none() { gives '' k get pods -o name && gives '' lab exec node-1 -- ls /run/caravel/containers; }
eventually 90 none
ok "pods whose manifests went while the node was down are ended"
