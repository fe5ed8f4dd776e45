# shellcheck shell=bash
# Argo CD's controller and repo server, as processes on server-1 with kubeadm's kubeconfig. They sync the redis that they use, and heal it.
# shellcheck disable=SC2154 # machines.bash sets $here, and own-lab.bash $work
start_argo_cd() {
  has_argo_cd=''
  "$here/../../../deploy/setup/install-tools" argocd || { skip_part 'needs Argo CD' && return; }
  has_argo_cd=1
  local kind program
  for kind in Application AppProject; do
    kubectl apply -f - > /dev/null << END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ${kind,,}s.argoproj.io}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {plural: ${kind,,}s, kind: $kind}
  versions: [{name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
END
  done
  write server-1 /var/lib/argo/repository/all.yaml << 'END'
apiVersion: apps/v1
kind: Deployment
metadata: {name: redis}
spec:
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      hostNetwork: true
      containers: [{name: redis, image: "redis:7", resources: {requests: {cpu: 0.01}}}]
---
apiVersion: v1
kind: Service
metadata: {name: redis, annotations: {argocd.argoproj.io/sync-options: ServerSideApply=true}}
spec: {type: NodePort, selector: {app: redis}, ports: [{port: 6379}]}
END
  inside server-1 sh -c 'cd /var/lib/argo/repository && git init -q && git add . && git -c user.name=a -c user.email=a@example.com commit -qm a'
  inside server-1 cat /var/lib/argo/repository/all.yaml | sed '/^---/,$d' | kubectl apply -f - > /dev/null
  kubectl wait --for=condition=Established crds --all > /dev/null
  kubectl apply -f - > /dev/null << 'END'
{apiVersion: v1, kind: ConfigMap, metadata: {name: argocd-cm, labels: {app.kubernetes.io/part-of: argocd}}}
---
{apiVersion: v1, kind: Secret, metadata: {name: argocd-secret, labels: {app.kubernetes.io/part-of: argocd}}, stringData: {server.secretkey: a}}
---
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: default}
spec: {sourceRepos: ["*"], destinations: [{server: "*", namespace: "*"}]}
---
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: redis}
spec:
  project: default
  source: {repoURL: "file:///var/lib/argo/repository", path: ., targetRevision: HEAD}
  destination: {server: "https://kubernetes.default.svc", namespace: default}
  syncPolicy: {automated: {prune: true, selfHeal: true}}
END
  kubectl rollout status deployment/redis --timeout=120s > /dev/null
  local variables='HOME=/var/lib/argo KUBECONFIG=/etc/kubernetes/admin.conf ARGOCD_FAKE_IN_CLUSTER=true ARGOCD_GPG_ENABLED=false'
  variables+=' ARGOCD_ASK_PASS_SOCK=/run/ask-pass.sock'
  for program in repo-server 'application-controller --namespace default --repo-server localhost:8081'; do
    ln -s "$(realpath "$(command -v argocd)")" "$work/server-1/bin/argocd-${program%% *}"
    printf '[Service]\nExecStart=env %s argocd-%s --redis localhost:6379\n' "$variables" "$program" |
      write server-1 "/etc/systemd/system/argocd-${program%% *}.service"
    inside server-1 systemctl start "argocd-${program%% *}"
  done
  eventually 180 shows 'Synced Healthy Succeeded' argo_cd_status
  synced=$(argo_cd_status)
}
# Another sync would change the time of the last operation.
argo_cd_status() {
  kubectl get application redis --output 'jsonpath={.metadata.annotations.argocd\.argoproj\.io/refresh}{.status.sync.status} {.status.health.status} {.status.operationState.phase} {.status.operationState.startedAt}{.status.conditions}'
}
# It removes the annotation once it has compared the cluster with the repository again.
argo_cd_sees_no_change() {
  [[ $has_argo_cd ]] || return 0
  kubectl rollout status deployment/redis --timeout=120s > /dev/null
  # A new controller has no cache of the other cluster.
  inside server-1 systemctl restart argocd-application-controller
  kubectl annotate application redis argocd.argoproj.io/refresh=hard > /dev/null
  eventually 180 gives "$synced" argo_cd_status
}
stop_argo_cd() {
  local program
  for program in repo-server application-controller; do inside server-1 systemctl stop argocd-$program; done
}
