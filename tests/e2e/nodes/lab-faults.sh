#!/usr/bin/env bash
# Each fault of `lab chaos` has its real effect, on its host alone.
# long: 210
# tags: own-lab
# shellcheck disable=SC2154,SC2016 # own_lab sets $work, and the checks have their own shell
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/chaos.bash"
own_lab --disk-size 1Gi --server-config 'node-failure-profile: fast'
# The pod writes a file, because a pod that would free nothing is not evicted for a full disk.
kubectl create -f - > /dev/null << END
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}},
  spec: {terminationGracePeriodSeconds: 1, nodeSelector: {kubernetes.io/hostname: node-1},
    containers: [{name: main, image: 'busybox:1.36', command: [sh, -c, 'dd if=/dev/zero of=/data bs=1M count=20 & exec httpd -f -p 8080 -h /etc']}]}}}}
END
kubectl expose deployment web --port 8080 > /dev/null
kubectl create ingress web --rule='site.test/*=web:8080,tls' > /dev/null
kubectl rollout status deployment/web --timeout=90s > /dev/null
service=(--host node-1 --url http://web.default.svc:8080/hostname)
during='.faults[0] | .repairedAfterSeconds as $repair | [.samples[] | select(.at > 2 and .at + .seconds < $repair)]'

chaos 0 --host node-1 --url https://site.test/hostname --fault slow-link --duration 6s --timeout 10s
holds "$during | length > 0 and all(.seconds >= 0.3)"
chaos 1 "${service[@]}" --fault lossy-link --loss 100 --duration 7s
holds "$during | length > 0 and all(.error)"
chaos 1 "${service[@]}" --fault isolate --duration 7s
holds "$during | length > 0 and all(.error)"
ok "a slow link delays every request, and a dead or isolated one loses it"

chaos 1 "${service[@]}" --fault kill,pause --seed 1
holds '.faults | length == 2 and all((.passed | not) and any(.timeline[]; .text == "node-1 is NotReady"))'
ok "a killed or frozen daemon lasts until its node's pods have left their Service"

kubectl create poddisruptionbudget web --selector app=web --min-available 1 > /dev/null
chaos 0 "${service[@]}" --fault drain --duration 7s
shows 'is not accepted yet' timeline
kubectl delete poddisruptionbudget web > /dev/null
chaos 1 "${service[@]}" --fault drain
holds '.faults[0].prediction.impacts[0].observed.unschedulable'
ok "a drain evicts pods, and respects a disruption budget"

shortage() { # FAULT SCRIPT
  chaos 1 "${service[@]}" --fault "$1" --duration 20s
  shows "node-1 gets the taint node.kubernetes.io/$1-pressure" timeline
  shows 'has failed: Evicted' timeline
  holds '.faults[0].settled'
  # This check fails if the script fails on node-1, and leaves a file if it fails on another node.
  chaos 1 --host node-1 --fault "$1" --duration 7s --interval 1s --timeout 20s -- sh -c '
    "$0" lab exec "$CHAOS_NODE" -- sh -c "$1" || touch "$2/spread"
    "$0" lab exec node-1 -- sh -c "$1"' "$CARAVEL" "$2" "$work"
  [[ ! -e $work/spread ]] || die "the lack of $1 reached another host"
  holds '.faults[0] | .settled and .failedChecks > 0'
}
shortage memory 'echo 1000 > /proc/self/oom_score_adj; dd if=/dev/zero of=/dev/null bs=200M count=1 status=none'
shortage disk 'dd if=/dev/zero of=/var/lib/kubelet/$$ bs=1M count=20 status=none; status=$?; rm -f /var/lib/kubelet/$$; exit $status'
shows 'No space left on device' timeline
(($(du -m "$LAB/hosts/node-1/disk.img" | cut -f 1) < 700)) || die "filling the host's disk took space on this machine"
ok "a host without memory or disk refuses its programs more, and evicts its pods"
