# shellcheck shell=bash
# The objects that move from k3s: a Helm release with two revisions, a CRD, a Deployment that has rolled, a finished Job and PostgreSQL.
# shellcheck disable=SC2154 # own-lab.bash sets $work, and from-k3s.sh $old_volume
mkdir -p "$work/chart/templates"
echo '{apiVersion: v2, name: web, version: 1.0.0}' > "$work/chart/Chart.yaml"
cat > "$work/chart/templates/all.yaml" << 'END'
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: "busybox:1.36", command: [sh, -c, "mkdir /www; echo served > /www/index.html; exec httpd -f -h /www"]}]
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, externalTrafficPolicy: Local, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {ingressClassName: traefik, rules: [{host: web.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]}
END
helm install web "$work/chart" > /dev/null
sed -i 's/web.example/www.example/' "$work/chart/templates/all.yaml"
helm upgrade web "$work/chart" > /dev/null
kubectl apply -f - > /dev/null << 'END'
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: helmcharts.helm.cattle.io}
spec:
  group: helm.cattle.io
  scope: Namespaced
  names: {plural: helmcharts, kind: HelmChart}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {type: NodePort, selector: {app: db}, ports: [{port: 5432, nodePort: 30432}]}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: coredns
  namespace: kube-system
  annotations: {objectset.rio.cattle.io/owner-gvk: "k3s.cattle.io/v1, Kind=Addon", objectset.rio.cattle.io/owner-name: coredns}
END
kubectl wait --for=condition=Established crd --all > /dev/null
kubectl create -f - <<< '{"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": {"name": "web"}, "spec": {"chart": "web", "repo": "https://charts.example"}}' > /dev/null
kubectl apply --server-side -f - <<< '{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": {"size": 1}}' > /dev/null
kubectl create deployment idle --image busybox:1.36 -- sh -c 'trap exit TERM; sleep 9999 & wait' > /dev/null
kubectl create job once --image busybox:1.36 -- true > /dev/null
kubectl rollout restart deployment idle > /dev/null
# shellcheck disable=SC2016
postgres='[ -d $PGDATA ] || { initdb --auth=trust --data-checksums --wal-segsize=1 --no-sync && echo host all all all trust >> $PGDATA/pg_hba.conf; }
  ; exec postgres -h 0.0.0.0 -k /tmp -c jit=off -c shared_buffers=16MB 2>> /data/log'
database node-1 "$old_volume" "{name: postgres, image: 'postgres:debian', command: [sh, -c, '${postgres//$'\n'/}'],
        env: [{name: PGDATA, value: /data/postgres}], volumeMounts: [{name: data, mountPath: /data}]}"
kubectl wait --for=condition=Complete job/once --timeout=180s > /dev/null
for workload in daemonset/web deployment/idle; do kubectl rollout status $workload --timeout=180s > /dev/null; done
save_tokens
