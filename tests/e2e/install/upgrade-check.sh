#!/usr/bin/env bash
# `caravel upgrade check` on a cluster of this program, and on what released programs stored. With OLD=PROGRAM, also on a running
# server of that older program.
# seconds: 30
# tags: own-lab
# shellcheck disable=SC2154 # lib.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/skip.bash"
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
cd "$(dirname "${BASH_SOURCE[0]}")/../../upgrade"
source ./lib.bash
check() { # EXIT-STATUS [FLAGS]
  local status=0
  inside "$CARAVEL" upgrade check --kubeconfig "$KUBECONFIG" --config "$work/config.yaml" "${@:2}" > "$work/said" 2>&1 || status=$?
  ((status == $1)) || { echo "FAIL exit status $status: $(< "$work/said")" >&2; exit 1; }
}
says() { grep -Eq -- "$1" "$work/said" || { echo "FAIL expected '$1' in: $(< "$work/said")" >&2; exit 1; }; }
never() { ! grep -E -- "$1" "$work/said" || { echo "FAIL unexpected '$1'" >&2; exit 1; }; }
node() { # NAME VERSION
  inside kubectl create -f - > /dev/null <<< "{\"apiVersion\": \"v1\", \"kind\": \"Node\", \"metadata\": {\"name\": \"$1\"},
    \"status\": {\"nodeInfo\": {\"kubeletVersion\": \"v1.37.0+caravel-$2\"}}}"
}
workload() {
  inside kubectl create -f - > /dev/null 2>&1 << END
apiVersion: apps/v1
kind: Deployment
metadata: {name: isolated}
spec:
  selector: {matchLabels: {app: a}}
  template:
    metadata: {labels: {app: a}}
    spec: {hostUsers: false, containers: [{name: a, image: a}]}
END
}

for release in *.tar.xz; do
  rm -rf "${work:?}"/{data,etc}
  tar -C "$work" -xJf "$release"
  start "$CARAVEL"
  check 0
  says 'can take over'
  never '^Change|removed-api'
  stop
done
echo "ok   what earlier releases stored is valid"

rm -rf "${work:?}"/{data,etc}
start "$CARAVEL"
workload
check 0
few=$(awk '/^Objects/ { print $2 }' "$work/said")
says '^Warning +no-recent-backup'
says '^Warning +api-downtime'
never '^Change'
inside "$CARAVEL" snapshot save "$work/now.snapshot" > /dev/null 2>&1
inside "$CARAVEL" certificate rotate-ca > /dev/null 2>&1
node old 0.2.0
# More than a page.
for n in {1..130}; do printf -- '---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: c%s}}\n' "$n"; done | inside kubectl create --validate=false -f - > /dev/null
check 0 --output json
python3 - "$work/said" "$few" << 'END'
import json, sys
report = json.load(open(sys.argv[1]))
found = {(it["code"], it["subject"]) for it in report["findings"]}
assert report["canUpgrade"] and report["objects"] >= int(sys.argv[2]) + 130 and report["nodes"] == {"0.2.0": 1}, report
assert {it for it in found if it[0] == "behaviour"} == {("behaviour", "Deployment default/isolated")}, found
assert {("ca-rotation", "cluster"), ("general", "cluster"), ("node-not-ready", "Node old")} <= found, found
assert ("no-recent-backup", "cluster") not in found, found
END
echo "ok   a node of an older release makes a workload's new behaviour known"

template() { # KIND NAMESPACE NAME FIELDS-OF-THE-POD [OF-THE-CONTAINER] [OF-THE-WORKLOAD]
  echo "---
{apiVersion: apps/v1, kind: $1, metadata: {namespace: $2, name: $3}, spec: {replicas: 0, selector: {matchLabels: {app: $3}},
  template: {metadata: {labels: {app: $3}}, spec: {containers: [{name: a, image: a, ${5:-}}], $4}}, ${6:-}}}"
}
inside kubectl label namespace kube-public pod-security.kubernetes.io/enforce=baseline > /dev/null
{
  template Deployment default overhead 'overhead: {cpu: 1}'
  template Deployment kube-public host 'hostPID: true'
  # shellcheck disable=SC2016 # for the probe's shell
  template Deployment default probed '' 'livenessProbe: {exec: {command: [sh, -c, "test -d /proc/$$"]}}'
  template Deployment default fine-name 'hostNetwork: true, hostnameOverride: a, priorityClassName: system-node-critical'
  template StatefulSet default fine-claim '' 'volumeMounts: [{name: v, mountPath: /v}]' \
    'volumeClaimTemplates: [{metadata: {name: v}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1}}}}]'
} | inside kubectl create -f - > "$work/said" 2>&1
says 'Warning: spec.template.spec.hostnameOverride: ignored'
check 0
says 'pod-refused +Deployment default/overhead .*Overhead set without'
says 'pod-refused +Deployment kube-public/host .*PodSecurity'
says 'behaviour +Deployment default/probed .*exec probes'
never 'fine-|ReplicaSet'
echo "ok   a pod of each template goes through admission"

inside kubectl create -f - > /dev/null 2>&1 << END
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: probed}, ports: [{port: 80}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, spec: {podSelector: {}}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web, annotations: {ingress.caravel.io/auth-type: basic}},
 spec: {ingressClassName: caravel, tls: [{hosts: [a.test]}],
  rules: [{host: a.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]}}
END
check 1
says '^Blocker +would-stop +NetworkPolicy default/closed'
says '^Blocker +would-stop +Ingress default/web .*403'
says '^Blocker +would-stop +Ingress default/web .*redirected'
inside sh -ec "$(sed -n 's/^Blocker .*: kubectl /kubectl /p' "$work/said")" > /dev/null
check 0
echo "ok   a site that would stop blocks the upgrade until the printed commands have run"

for line in 'tls-sann: a' 'peer-port: many' 'max-pods: -' '[a'; do
  echo "$line" > "$work/bad.yaml"
  check 1 --config "$work/bad.yaml"
  says '^Blocker +configuration'
done
echo '{"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": [{"level": "none"}]}' > "$work/policy.yaml"
printf 'audit-log-path: %s\naudit-policy-file: %s\n' "$work/audit.log" "$work/policy.yaml" > "$work/bad.yaml"
check 1 --config "$work/bad.yaml"
says '^Blocker +configuration.*audit policy'
echo 'mirrors: [' > "$work/broken.yaml"
for key in registries metrics-rules; do
  echo "$key: $work/broken.yaml" > "$work/bad.yaml"
  check 1 --config "$work/bad.yaml"
  says '^Blocker +configuration.*broken.yaml'
done
node new 99.0.0
check 1
says '^Blocker +downgrade +Node new'
stop
check 1
says '^Blocker +incomplete'
says 'cannot take over'
echo "ok   a bad configuration file, a newer node and a cluster that is down block the upgrade"

[[ -n ${OLD:-} ]] || exit 0
rm -rf "${work:?}"/{data,etc}
start "$OLD"
workload
check 0
says '^Change +behaviour +Deployment default/isolated +spec.template.spec.hostUsers'
cat "$work/said"
stop
