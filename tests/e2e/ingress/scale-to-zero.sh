#!/usr/bin/env bash
# Sites behind an Ingress and a Gateway sleep, and wake within a request, also one that arrives without a leader. One that never starts
# gives a clear response, and one that a person scaled to zero stays there.
# seconds: 50
# tags: own-lab
# shellcheck disable=SC2154 # own-lab.bash sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1 --server-config 'horizontal-pod-autoscaler-sync-period: 2s'
group=gateway.networking.k8s.io
for names in GatewayClass:gatewayclasses:Cluster Gateway:gateways:Namespaced HTTPRoute:httproutes:Namespaced; do
  IFS=: read -r kind plural scope <<< "$names"
  cat << END
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: $plural.$group, annotations: {api-approved.kubernetes.io: unapproved}}
spec:
  group: $group
  scope: $scope
  names: {kind: $kind, plural: $plural}
  versions:
  - {name: v1, served: true, storage: true, subresources: {status: {}}, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
END
done | kubectl create -f - > /dev/null
eventually 30 kubectl wait gatewayclass caravel --for=condition=Accepted --timeout=5s

# Its pod is ready a second before it listens.
site() { # NAMESPACE NAME REPLICAS DESCRIBED-OBJECT [COMMAND]
  local command=${5:-"mkdir /www && echo $2 > /www/index.html && sleep 1 && exec httpd -f -h /www"}
  cat << END
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: $2, namespace: $1}
spec:
  replicas: $3
  selector: {matchLabels: {app: $2}}
  template:
    metadata: {labels: {app: $2}}
    spec: {terminationGracePeriodSeconds: 0, containers: [{name: web, image: 'busybox:1.36', command: [sh, -c, '$command']}]}
---
{apiVersion: v1, kind: Service, metadata: {name: $2, namespace: $1}, spec: {selector: {app: $2}, ports: [{port: 80}]}}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: $2, namespace: $1}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: $2}
  minReplicas: 0
  maxReplicas: 2
  metrics: [{type: Object, object: {describedObject: {$4, name: $2}, metric: {name: requests-in-flight}, target: {type: AverageValue, averageValue: 10}}}]
  behavior: {scaleDown: {stabilizationWindowSeconds: 0}}
END
}
kubectl create namespace other > /dev/null
service='apiVersion: v1, kind: Service'
{
  site default web 1 "$service"
  site default routed 1 "apiVersion: $group/v1, kind: HTTPRoute"
  site default paused 0 "$service"
  site other broken 1 "$service" 'sleep 3600'
  cat << END
---
{apiVersion: $group/v1, kind: Gateway, metadata: {name: main}, spec: {gatewayClassName: caravel, listeners: [{name: http, port: 8080, protocol: HTTP}]}}
---
{apiVersion: $group/v1, kind: HTTPRoute, metadata: {name: routed}, spec: {parentRefs: [{name: main}], rules: [{backendRefs: [{name: routed, port: 80}]}]}}
END
} | kubectl create -f - > /dev/null
kubectl create ingress sites --rule='web/*=web:80' --rule='paused/*=paused:80' > /dev/null
kubectl create ingress broken --namespace other --rule='broken/*=broken:80' --annotation ingress.caravel.io/timeout-seconds=5 > /dev/null
node=$(kubectl get node node-1 --output 'jsonpath={.status.addresses[0].address}')
get() { lab exec node-1 -- curl -sS --noproxy '*' --max-time 60 "$@"; }
replicas() { kubectl get deployment "$@" --output 'jsonpath={.spec.replicas}'; }
asleep() { # NAME [OPTIONS OF KUBECTL]
  watch_gives 120 0 replicas "$@"
  eventually 60 gives '' kubectl get pods --selector "app=$1" --output name "${@:2}"
}
asleep web
asleep routed
asleep broken --namespace other
is "$(kubectl get hpa web --output 'jsonpath={.status.conditions[?(@.type=="ScaledToZero")].status}')" True
ok "idle sites are scaled to zero by the metrics of a Service and of an HTTPRoute"

autoscaled() { "$@" --output 'jsonpath={.metadata.annotations.caravel\.io/autoscaled-to-zero}'; }
is "$(autoscaled kubectl get deployment web)" true
gives '' autoscaled kubectl patch deployment web --dry-run=server --patch '{"spec": {"replicas": 1}}'
kubectl create -f - > /dev/null << END
apiVersion: v1
kind: ReplicationController
metadata: {name: copy, annotations: {caravel.io/autoscaled-to-zero: 'true'}}
spec: {template: {metadata: {labels: {app: copy}}, spec: {schedulerName: none, containers: [{name: web, image: 'busybox:1.36'}]}}}
END
gives '' autoscaled kubectl patch replicationcontroller copy --patch '{"spec": {"replicas": 0}}'
kubectl delete hpa web paused > /dev/null
{
  site default web 0 "$service"
  site default paused 0 "$service"
} | kubectl apply --server-side -f - > /dev/null
kubectl wait hpa web --for=condition=ScaledToZero --timeout=60s > /dev/null
ok "a new autoscaler takes a sleeping site over"

is "$(get -H 'Host: paused' "http://$node/")" 'no endpoints available'
gateway=$(kubectl get service main-caravel --output 'jsonpath={.spec.ports[0].nodePort}')
is "$(get "http://$node:$gateway/")" routed
is "$(replicas paused)" 0
ok "one request wakes a site behind a Gateway, and none wakes what a person scaled to zero"

get -H 'Host: broken' --no-progress-meter --parallel --parallel-immediate "http://$node/?[1-50]" > "$work/broken" 2>&1 || true
has "$(sort -u "$work/broken")" 'the service was scaled to zero and did not start in time'
ok "requests for a pod that never listens get a clear response"

lab kill server-1 > /dev/null
get -H 'Host: web' --no-progress-meter --parallel --parallel-immediate "http://$node/?[1-20]" > "$work/held" &
held=$!
lab start server-1 > /dev/null
wait $held
is "$(grep -c '^web$' "$work/held")" 20
ok "requests that arrive without a leader are served once there is one"
