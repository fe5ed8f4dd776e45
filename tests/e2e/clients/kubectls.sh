#!/usr/bin/env bash
# An old kubectl and a current one do the everyday things.
# seconds: 50
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
refused() { # COMMAND...: fails, with a sentence
  local out
  if out=$("$@" 2>&1); then die "was not refused: $*"; fi
  [[ $out != *panic:* ]] || die "kubectl panics: $*"
  has "$out" rror
}
node=$(kubectl get nodes -o jsonpath='{.items[0].metadata.name}')
everyday() { # KUBECTL
  local kc=("$1" -n "$NS") version
  version=$("$1" version --client -o json 2> /dev/null | sed -n 's/.*"gitVersion": "\(.*\)".*/\1/p')
  "${kc[@]}" create deployment web --image=nginx:1.16.1 --dry-run=client -o yaml > "$tmp/web.yaml"
  "${kc[@]}" apply -f "$tmp/web.yaml" > /dev/null
  "${kc[@]}" rollout status deployment/web --timeout=60s > /dev/null
  has "$("${kc[@]}" get deployments -o wide)" 'IMAGES'
  has "$("${kc[@]}" describe deployment web)" 'ScalingReplicaSet'
  "${kc[@]}" scale deployment web --replicas=2 > /dev/null
  KUBE_EDITOR="sed -i s/nginx:1.16.1/nginx:1.9.1/" "${kc[@]}" edit deployment web > /dev/null
  "${kc[@]}" rollout status deployment/web --timeout=60s > /dev/null
  "${kc[@]}" patch deployment web -p '{"spec":{"minReadySeconds":1}}' > /dev/null
  "${kc[@]}" rollout undo deployment web > /dev/null
  "${kc[@]}" rollout status deployment/web --timeout=60s > /dev/null
  # Pods of the rollouts before may still be ending.
  pod=$("${kc[@]}" get pods -l app=web --no-headers | awk '$3 == "Running" { name = $1 } END { print name }')
  eventually 30 "${kc[@]}" exec "$pod" -- nginx -v
  "${kc[@]}" logs "$pod" > /dev/null
  echo hello > "$tmp/file"
  "${kc[@]}" cp "$tmp/file" "$pod:/tmp/file"
  is "$("${kc[@]}" exec "$pod" -- cat /tmp/file)" hello
  "${kc[@]}" wait --for=condition=Ready "pod/$pod" --timeout=30s > /dev/null
  has "$("${kc[@]}" events --for "pod/$pod")" 'Started container nginx'
  "${kc[@]}" debug "$pod" --image=busybox:1.36 -- true > /dev/null
  "${kc[@]}" label pod "$pod" tier=front > /dev/null
  is "$("${kc[@]}" get pods -l tier=front --chunk-size=1 -o custom-columns=N:.metadata.name --no-headers)" "$pod"
  "${kc[@]}" annotate pod "$pod" note=x > /dev/null
  shows '+  replicas: 1' "${kc[@]}" diff -f "$tmp/web.yaml"
  "${kc[@]}" set env deployment/web A=B > /dev/null
  "${kc[@]}" expose deployment web --port=80 > /dev/null
  has "$("${kc[@]}" describe service web)" 'Endpoints:'
  "${kc[@]}" taint node "$node" e2e=x:PreferNoSchedule > /dev/null
  "${kc[@]}" taint node "$node" e2e- > /dev/null
  "${kc[@]}" cordon "$node" > /dev/null
  has "$("${kc[@]}" get node "$node")" SchedulingDisabled
  "${kc[@]}" drain "$node" --ignore-daemonsets --force --delete-emptydir-data --pod-selector=app=web --timeout=60s > /dev/null 2>&1
  "${kc[@]}" uncordon "$node" > /dev/null
  eventually 60 "${kc[@]}" top pods
  "${kc[@]}" create job x --image=busybox:1.36 -- true > /dev/null
  "${kc[@]}" wait --for=condition=Complete job/x --timeout=60s > /dev/null
  "${kc[@]}" delete job x > /dev/null
  "${kc[@]}" create ingress x --rule=/=web:80 > /dev/null
  "${kc[@]}" delete ingress x > /dev/null
  # What is not offered yet says so: no panic of kubectl's, no success.
  refused "${kc[@]}" get podgroups
  is "$("${kc[@]}" get --raw /version | grep -c gitVersion)" 1
  has "$("${kc[@]}" get endpoints web 2>&1)" 'v1 Endpoints is deprecated in v1.33+'
  has "$("${kc[@]}" explain deployment.spec.replicas)" 'replicas'
  has "$("${kc[@]}" api-resources)" 'deployments'
  is "$("${kc[@]}" auth can-i create pods)" yes
  "${kc[@]}" apply --server-side -f - > /dev/null <<< '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"applied"},"data":{"a":"1"}}'
  "${kc[@]}" delete deployment,service web > /dev/null
  "${kc[@]}" delete configmap applied > /dev/null
  ok "kubectl $version"
}
tmp=$(mktemp -d)
# A pod has metrics only after two scrapes. This one is old enough when `top` needs them.
k run measured --image=busybox:1.36 -- sleep 3600 > /dev/null
if command -v kubectl-old > /dev/null; then everyday kubectl-old; else skip_part 'kubectl-old is not on PATH'; fi
everyday kubectl
rm -rf "$tmp"
