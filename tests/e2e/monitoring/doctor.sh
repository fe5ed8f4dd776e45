#!/usr/bin/env bash
# `caravel doctor` and `caravel certificate list` on a healthy cluster, and a support bundle without secrets.
# seconds: 10
# tags: fresh-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

"$CARAVEL" certificate list
has "$("$CARAVEL" certificate list --output json)" '"certificate": "node node-1"'
hidden=hunter2-$RANDOM$RANDOM
k create secret generic hidden --from-literal=password="$hidden" > /dev/null
k create configmap hidden --from-literal=note="$hidden" > /dev/null
k run tells --image=busybox:1.36 --restart=Never --env=PASSWORD="$hidden" -- true > /dev/null
dir=$(mktemp -d)
"$CARAVEL" doctor --bundle "$dir/bundle.tar.gz" > "$dir/said" || die "the doctor found: $(cat "$dir/said")"
has "$(cat "$dir/said")" 'nothing is wrong: 1 server(s) and 2 node(s)'
is "$("$CARAVEL" doctor --output json | python3 -c 'import json,sys; print(json.load(sys.stdin)["healthy"])')" True
is "$(stat -c %a "$dir/bundle.tar.gz")" 600
tar -xzf "$dir/bundle.tar.gz" -C "$dir"
for file in findings.json nodes.json pods.json events.json metrics.txt servers.txt; do
  [[ -s $dir/caravel/$file ]] || die "the bundle lacks $file"
done
grep -q caravel_raft_term "$dir/caravel/metrics.txt" || die "no metrics in the bundle"
for secret in "$hidden" "$(base64 <<< "$hidden" | cut -c1-12)" 'PRIVATE KEY'; do
  if grep -rqF -- "$secret" "$dir/caravel"; then die "the bundle holds $secret: $(grep -rlF -- "$secret" "$dir/caravel")"; fi
done
ok "a healthy cluster; the bundle holds $(find "$dir/caravel" -type f | wc -l) files and no secret"
rm -rf "$dir"

k create -f - << END
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: add-on}
spec:
  selector: {matchLabels: {app: add-on}}
  template:
    metadata: {labels: {app: add-on}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: "busybox:1.36", command: [sleep, "600"], volumeMounts: [{name: runtime, mountPath: /a}, {name: cni, mountPath: /b}]}]
      volumes:
      - {name: runtime, hostPath: {path: /run/containerd/containerd.sock, type: Socket}}
      - {name: cni, hostPath: {path: /run/absent/cni/net.d, type: Directory}}
END
eventually 60 shows "DaemonSet $NS/add-on installs a CNI plugin, but node node-" "$CARAVEL" doctor
shows 'give it /run/caravel/cri/cri.sock' "$CARAVEL" doctor
ok 'an add-on that waits for containerd, or for calls of its CNI plugin, is named'

source "$(dirname "${BASH_SOURCE[0]}")/../support/grpc.bash"
stubs=$(mktemp -d)
generate_stubs "$stubs"
has_same_findings() { { "$CARAVEL" doctor --output json || true; } | "$GRPC_PYTHON" -B "$CHECKOUT/tests/e2e/monitoring/grpc_doctor.py"; }
eventually 30 has_same_findings
rm -rf "$stubs"
ok 'a tool gets the same findings over gRPC'
