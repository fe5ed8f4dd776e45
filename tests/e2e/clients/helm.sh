#!/usr/bin/env bash
# Helm, unmodified, installs, tests, upgrades, rolls back and uninstalls: the example's chart, and the one that `helm create` writes.
# A third chart brings its own kind in crds/.
# seconds: 30
# long: 60
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
chart=$(dirname "${BASH_SOURCE[0]}")/../../../examples/welcome
tmp=$(mktemp -d)
export HELM_CACHE_HOME=$tmp/cache HELM_CONFIG_HOME=$tmp/config HELM_DATA_HOME=$tmp/data

h() { "$helm" --namespace "$NS" "$@"; }
page() { k exec deployment/front-welcome -- curl -s http://localhost; }
password() { k get secret front-welcome -o jsonpath='{.data.password}'; }
image() { k get deployment front-welcome -o jsonpath='{.spec.template.spec.containers[0].image}'; }
shows() { is "$(page)" "<h1>$1</h1>"; }
left() { k get deployments,replicasets,pods,services,configmaps,secrets,serviceaccounts,roles,rolebindings -o name -l "app.kubernetes.io/instance=$1"; }
nothing_left() { gives '' left "$1"; }

cycle() { # Helm's FLAG that takes back what does not get ready
  h install front "$chart" --wait --timeout 90s > /dev/null
  eventually 10 shows 'Welcome aboard'
  h test front --timeout 60s > /dev/null
  local made
  made=$(password)
  [[ $made ]] || die 'no password was made'

  h upgrade front "$chart" --set greeting=Ahoy,replicas=2 --wait --timeout 90s > /dev/null
  eventually 10 shows Ahoy
  is "$(password)" "$made" 'lookup finds the one that is there'

  # Its hook fails, so nothing is changed.
  if h upgrade front "$chart" --set greeting= --timeout 30s > "$tmp/refused" 2>&1; then die 'an empty greeting was taken'; fi
  has "$(cat "$tmp/refused")" 'pre-upgrade hooks failed'
  shows Ahoy

  if is_long_run; then
    if h upgrade front "$chart" --set image.tag=nowhere "$1" --timeout 12s > "$tmp/refused" 2>&1; then die 'an image that is nowhere got ready'; fi
    has "$(cat "$tmp/refused")" 'rolled back'
    is "$(image)" nginx:1.16.1
  fi

  h rollback front 1 --wait --timeout 90s > /dev/null
  eventually 10 shows 'Welcome aboard'
  has "$(h history front)" 'Rollback to 1'
  has "$(h list)" deployed
  h uninstall front --wait --timeout 60s > /dev/null
  # Helm leaves hooks where it does not say otherwise.
  k delete pod front-welcome-check front-welcome-test --ignore-not-found --now > /dev/null
  eventually 30 nothing_left front
  ok "Helm $("$helm" version --template '{{.Version}}')"
  is_long_run || return 0

  h create "$tmp/created" > /dev/null
  sed -i 's/image: busybox$/image: busybox:1.36/' "$tmp/created/templates/tests/test-connection.yaml"
  h install other "$tmp/created" --set image.tag=1.16.1 --wait --timeout 90s > /dev/null
  h test other --timeout 60s > /dev/null
  h uninstall other --wait --timeout 60s > /dev/null
  k delete pod other-created-test-connection --ignore-not-found --now > /dev/null
  eventually 30 nothing_left other
  rm -rf "$tmp/created"
  ok 'the chart of `helm create`'
}

mkdir -p "$tmp/flags/crds" "$tmp/flags/templates"
echo '{ apiVersion: v2, name: flags, version: 0.1.0 }' > "$tmp/flags/Chart.yaml"
cat > "$tmp/flags/crds/flags.yaml" << 'END'
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: flags.helm.example.com }
spec:
  group: helm.example.com
  scope: Namespaced
  names: { plural: flags, kind: Flag }
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            color: { type: string, x-kubernetes-validations: [{ rule: "self != 'black'" }] }
END
cat > "$tmp/flags/templates/flag.yaml" << 'END'
apiVersion: helm.example.com/v1
kind: Flag
metadata: { name: main }
color: {{ .Values.color }}
END
own_kind() {
  h install flags "$tmp/flags" --set color=red > /dev/null
  h upgrade flags "$tmp/flags" --set color=blue > /dev/null
  if h upgrade flags "$tmp/flags" --set color=black > "$tmp/refused" 2>&1; then die 'a black flag was taken'; fi
  has "$(cat "$tmp/refused")" 'failed rule'
  is "$(k get flags.helm.example.com main -o jsonpath='{.color}')" blue
  h uninstall flags --wait --timeout 60s > /dev/null
  gives '' k get flags.helm.example.com -o name
  kubectl delete crd flags.helm.example.com --timeout=60s > /dev/null
  ok 'a chart with crds/'
}

helm=helm3
cycle --atomic
own_kind
helm=helm
cycle --rollback-on-failure
own_kind
rm -rf "$tmp"
