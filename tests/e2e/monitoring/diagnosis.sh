#!/usr/bin/env bash
# `caravel doctor` finds nothing on a healthy cluster, also during a rollout, and names at least 28 of 30 simultaneous faults.
# The report that the web UI shows has the same findings, within the viewer's rights.
# seconds: 30
# long: 80
# tags: own-lab
# shellcheck disable=SC2154 # the support files set $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --server-config 'node-failure-profile: fast'
kubectl cordon node-2 > /dev/null
shows 'Node node-2: Cordoned' "$CARAVEL" doctor
lacks Cordoned "$CARAVEL" doctor --silence object-unhealthy
shows '0 finding(s) are silenced' "$CARAVEL" doctor --silence mistyped
kubectl annotate node node-2 caravel.io/silence=Cordoned > /dev/null
shows '1 object(s) have a silenced finding' "$CARAVEL" doctor
ok 'a cordon is a finding, which can be silenced'

object() { echo "---"$'\n'"{apiVersion: $1, kind: $2, metadata: {name: $3}, ${4:-}}"; } # VERSION KIND NAME [FIELDS]
serve='command: [httpd, -f, -p, "8080", -h, /etc]'
spec() { echo "spec: {terminationGracePeriodSeconds: 0, containers: [{name: main, image: 'busybox:1.36', $1}], ${2:-}}"; } # CONTAINER [POD]
pod() { object v1 Pod "$1" "$(spec "${@:2}")"; } # NAME CONTAINER [POD]
workload() { # KIND NAME FIELDS [POD]
  object apps/v1 "$1" "$2" "spec: {selector: {matchLabels: {app: $2}}, template: {metadata: {labels: {app: $2}}, $(spec "$serve" "${4:-}")}, $3}"
}
job() { object batch/v1 Job "$1" "spec: {backoffLimit: 0, template: {$(spec "$2" "restartPolicy: Never, ${3:-}")}}"; } # NAME CONTAINER [POD]
service() { object v1 Service "$1" "spec: {selector: {app: $2}, ports: [{port: 80, targetPort: $3}], ${4:-}}"; } # NAME APP PORT [FIELDS]
claim() { object v1 PersistentVolumeClaim "$1" "spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}, ${2:-}}"; }
ingress() { # NAME SERVICE PORT [FIELDS]
  local path="{path: /, pathType: Prefix, backend: {service: {name: $2, port: {number: $3}}}}"
  object networking.k8s.io/v1 Ingress "$1" "spec: {rules: [{host: $1.test, http: {paths: [$path]}}], ${4:-ingressClassName: caravel}}"
}
node=$(kubectl get node node-1 --output 'jsonpath={.status.addresses[0].address}')
status() { curl -s --noproxy '*' --max-time 5 --output /dev/null --write-out '%{http_code}' --header "Host: $1.test" "http://$node/hosts"; }
is_healthy() {
  local said
  said=$("$CARAVEL" doctor) || die "$said"
  has "$said" 'checked  the desired state'
  # On a starved machine, the proxy's rates may be late.
  [[ $said == *'error rates are not available'*$'\n1 warning(s)'* ]] || has "$said" 'nothing is wrong'
}

kubectl create namespace healthy > /dev/null
{
  workload Deployment web 'replicas: 2'
  service web web 8080
  ingress web web 80
  workload Deployment idle 'replicas: 0'
  service idle idle 8080
  workload StatefulSet database 'replicas: 1'
  job finished 'command: ["true"]'
  claim unused
} | kubectl --namespace healthy create -f - > /dev/null
is_healthy
eventually 60 gives 200 status web
kubectl --namespace healthy rollout restart deployment/web statefulset/database > /dev/null
is_healthy
ok 'a healthy cluster has no finding, while workloads start and roll'

# Each fault has a pattern for its line in doctor's output, with the object and the cause.
expected=()
fault() { expected+=("$1") && "${@:2}"; } # PATTERN COMMAND...
{
  object scheduling.k8s.io/v1 PriorityClass limited 'value: 1'
  object v1 ResourceQuota limited \
    'spec: {hard: {pods: 1}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [limited]}]}}'
  workload Deployment backend 'replicas: 1'
  service backend backend 8080
  service closed-port backend 9
  fault 'Pod default/crash: .*code 3' pod crash 'command: [sh, -c, exit 3]'
  fault 'Pod default/memory: .*out of memory' pod memory 'command: [tail, /dev/zero], resources: {limits: {memory: 16Mi}}'
  fault 'Pod default/command: .*not found' pod command 'command: [absent]'
  fault 'Pod default/image: .*absent:1' object v1 Pod image 'spec: {containers: [{name: main, image: "absent:1", imagePullPolicy: Never}]}'
  fault 'Pod default/init: .*code 1' pod init "$serve" 'initContainers: [{name: init, image: "busybox:1.36", command: ["false"]}]'
  fault 'Pod default/secret: .*"absent" not found' pod secret 'envFrom: [{secretRef: {name: absent}}]'
  fault 'Pod default/volume: .*"absent" not found' pod volume 'volumeMounts: [{name: v, mountPath: /v}]' 'volumes: [{name: v, configMap: {name: absent}}]'
  fault 'Pod default/liveness: .*Liveness probe' pod liveness "$serve, livenessProbe: {tcpSocket: {port: 9}, periodSeconds: 1}"
  fault 'Pod default/flaky: Unhealthy .*times in' pod flaky "$serve, livenessProbe: {tcpSocket: {port: 9}, periodSeconds: 4, failureThreshold: 999}"
  fault 'Pod default/large: .*Insufficient cpu' pod large 'resources: {requests: {cpu: 4000}}'
  fault 'Pod default/scheduler: .*"absent"' pod scheduler "$serve" 'schedulerName: absent'
  fault 'StatefulSet default/quota: .*1 of 3.*exceeded quota' workload StatefulSet quota 'replicas: 3' 'priorityClassName: limited'
  fault 'Deployment default/account: .*serviceaccount' workload Deployment account '' 'serviceAccountName: absent'
  fault 'Deployment default/paused: .*is paused' workload Deployment paused 'paused: true'
  fault 'DaemonSet default/runtime: .*RuntimeClass' workload DaemonSet runtime '' 'runtimeClassName: absent'
  fault 'Job default/failed: .*code 7' job failed 'command: [sh, -c, exit 7]'
  fault 'Job default/refused: .*PriorityClass' job refused "$serve" 'priorityClassName: absent'
  fault 'HorizontalPodAutoscaler default/target: FailedGetScale' object autoscaling/v2 HorizontalPodAutoscaler target \
    'spec: {maxReplicas: 2, scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: absent}}'
  fault 'PersistentVolumeClaim default/class: .*"absent" not found' claim class 'storageClassName: absent'
  fault 'Service default/typo: .*app=bakend' service typo bakend 8080
  fault 'Service default/pending: NoAddress' service pending backend 8080 'type: LoadBalancer, loadBalancerClass: example.com/absent'
  fault 'Ingress default/service: ServiceNotFound' ingress service absent 80
  fault 'Ingress default/port: .*no port 81' ingress port backend 81
  fault 'Ingress default/bad-gateway: .*5xx' ingress bad-gateway closed-port 80
  fault 'Ingress default/class: .*haproxy' ingress class backend 80 'ingressClassName: haproxy'
  fault 'Ingress default/tls: .*Secret absent' ingress tls backend 80 'ingressClassName: caravel, tls: [{hosts: [tls.test], secretName: absent}]'
  fault 'ValidatingWebhookConfiguration dead is failing' object admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration dead \
    'webhooks: [{name: dead.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {namespace: default, name: absent}},
      rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [podtemplates]}]}]'
  fault 'APIService v1.example.com is not available' object apiregistration.k8s.io/v1 APIService v1.example.com \
    'spec: {group: example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: default, name: absent}}'
} > "$work/faults.yaml"
kubectl create -f "$work/faults.yaml" > /dev/null
fault 'node-1: its next start would fail.*max_pods' echo 'max_pods: 9' >> "$LAB/hosts/node-1/etc/config.yaml"
fault 'node node-2 does not send heartbeats' lab kill node-2
is ${#expected[@]} 30

names() { # NUMBER
  local pattern named=0
  "$CARAVEL" doctor > "$work/said" && return 1
  for pattern in "${expected[@]}"; do
    if grep -q -- "$pattern" "$work/said"; then named=$((named + 1)); else echo "not named: $pattern"; fi
  done
  echo "$named of 30 faults are named"
  ((named >= $1))
}
# Most faults are named within seconds. The others have a grace period.
is_long_run || eventually 60 names 15
end_of_main_path

report() { api "/api/v1$1/pods?report=problems" "${@:2}"; } # NAMESPACE-PATH [OPTIONS OF CURL]
# This fault has the longest grace period. The report is cheaper to poll than doctor.
only_errors() { gives 502 status bad-gateway && gives 200 status web && shows BackendFailing report ''; }
eventually 120 only_errors
names 30 || eventually 30 names 28 || die "$(< "$work/said")"
cat "$work/said"
lacks healthy/ cat "$work/said"
ok 'doctor names the faults, and none of the healthy objects beside them'

kubectl create role pods --verb list --resource pods > /dev/null
kubectl create rolebinding pods --role pods --user viewer > /dev/null
as_viewer() { report "$1" --header 'Impersonate-User: viewer'; }
eventually 30 shows 'exited with code 3' as_viewer /namespaces/default
for hidden in 'exceeded quota' 'Liveness probe' '"Node"' '"Ingress"'; do
  shows "$hidden" report /namespaces/default
  lacks "$hidden" as_viewer /namespaces/default
done
shows Forbidden as_viewer ''
ok "the report has only what the viewer may list"

kubectl delete resourcequota limited > /dev/null
kubectl annotate statefulset quota retry=now > /dev/null
eventually 60 lacks '"StatefulSet"' report ''
ok 'a repaired fault is no finding, although its warnings remain'
