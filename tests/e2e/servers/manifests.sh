#!/usr/bin/env bash
# A server's manifests directory: applied at start and on change, pruned, broken files reported, and servers with different copies.
# seconds: 10
# long: 40
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 3 --nodes 1
one=$LAB/hosts/server-1/lib/server/manifests two=$LAB/hosts/server-2/lib/server/manifests

save() { cat > "$1.part" && mv "$1.part" "$1"; } # FILE
map() { printf -- '---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: %s}\ndata: {value: "%s"}\n' "$1" "${2:-1}"; } # NAME [VALUE]
maps() { kubectl get configmaps --output 'jsonpath={range .items[?(@.data.value)]}{.metadata.name}={.data.value} {end}' | xargs; }
holds() { is "$(maps)" "$*"; }
events() { events_of "$1" --namespace kube-system; }

lab stop server-1
mkdir -p "$one/apps" "$two"
save "$one/a-widget.json" <<< '{"apiVersion": "v1", "kind": "List", "items": [{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w", "namespace": "shop"}}]}'
save "$one/z-crd.yml" << 'END'
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {pod-security.kubernetes.io/enforce: baseline}}}
END
{ printf '\xef\xbb\xbf' && map a && map b && map c && map d && printf -- '---\n{apiVersion: v1, kind: Namespace, metadata: {name: data}}\n'; } | sed 's/$/\r/' | save "$one/apps/web.yaml"
{ map broken && echo 'a: b: c'; } | save "$one/broken.yaml"
{ map typo | sed s/^data/dta/ && map e; } | save "$one/typo.yaml"
save "$one/chart.yaml" <<< '{apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: traefik}}'
for name in off.yaml off.yaml.skip off.yaml~ .off.yaml; do map off > "$one/$name"; done
lab start server-1
eventually 120 holds a=1 b=1 c=1 d=1 e=1
eventually 120 kubectl get widgets.example.com w --namespace shop
ok 'files are applied at start, a custom resource after the CRD and the namespace of another file'

save "$one/pod.yaml" <<< '{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: shop}, spec: {hostPID: true, containers: [{name: c, image: i}]}}'
watch_shows 120 'Warning ParseManifestFailed' events broken.yaml
watch_shows 60 'at line 6' events broken.yaml
watch_shows 120 'typo.yaml on server-1: line 2: ConfigMap "typo": ' events typo.yaml
watch_shows 120 "needs k3s's Helm controller" events chart.yaml
watch_shows 120 'violates PodSecurity' events pod.yaml
eventually 60 grep 'WARN.*broken.yaml.*line 6' "$LAB/logs/server-1.log"
eventually 60 shows 'broken.yaml on server-1 is not applied' "$CARAVEL" doctor
ok 'broken files are named with their line, and admission applies'
end_of_main_path

eventually 60 kubectl annotate configmap d caravel.io/manifest-
eventually 60 kubectl label --overwrite configmap c original=true
{ map c 2 && echo 'a: b: c'; } | save "$one/broken.yaml"
map a 2 | sed 's/name: a/&, namespace: default/' | save "$one/apps/web.yaml"
rm "$one"/{typo,pod}.yaml
save "$one/shop.yaml" <<< '{apiVersion: v1, kind: Namespace, metadata: {name: shop}}'
watch_shows 120 'not deleted until broken.yaml is fixed' events apps/web.yaml
eventually 60 holds a=2 b=1 c=1 d=1 e=1
map c 2 | save "$one/broken.yaml"
eventually 200 holds a=2 c=2 d=1 e=1
watch_shows 120 'Namespace "shop" is also in z-crd.yml' events shop.yaml
watch_shows 60 original=true kubectl get configmap c --show-labels
watch_shows 60 'Namespace "data" was removed from the file, and is kept' events apps/web.yaml
is "$(kubectl get namespace data --output 'jsonpath={.status.phase}')" Active
ok 'an object that left its file is deleted, unless it moved, may have, holds data, or was released; a deleted file deletes nothing'

: > "$one/broken.yaml"
map a 3 | { mkdir "$two/apps" && save "$two/apps/web.yaml"; }
eventually 120 holds a=3 c=2 d=1 e=1
eventually 60 kubectl delete widgets.example.com w --namespace shop --ignore-not-found
lab stop server-1
lab start server-1
watch_shows 120 'Warning ManifestSuperseded' events apps/web.yaml
eventually 120 kubectl get widgets.example.com w --namespace shop
eventually 60 holds a=3 c=2 d=1 e=1
map a 4 | save "$one/apps/web.yaml"
eventually 120 holds a=4 c=2 d=1 e=1
ok "the copy that changed last wins; a restart restores objects, and never undoes another server's copy"
