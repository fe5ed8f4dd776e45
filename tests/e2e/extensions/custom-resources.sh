#!/usr/bin/env bash
# Custom resources as kubectl shows them, with rules in CEL; bad definitions are refused and harm nothing.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
group=fleet.example.com
tmp=$(mktemp -d)
export KUBECACHEDIR=$tmp/cache
remove() { kubectl delete crd -l "test=$NS" --timeout=60s > /dev/null; }
says() { has "$("${@:2}" 2>&1)" "$1"; } # TEXT COMMAND...
refused() { # TEXT COMMAND...
  local out
  if out=$("${@:2}" 2>&1); then die "was accepted: ${*:2}"; fi
  has "$out" "$1"
}
served() { # PLURAL
  eventually 60 kubectl wait --for condition=Established "crd/$1.$group" --timeout=10s
  eventually 60 k get "$1.$group"
}
define() { # PLURAL KIND SCHEMA-OF-SPEC
  kubectl create -f - << END
{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "$1.$group", "labels": {"test": "$NS"}},
 "spec": {"group": "$group", "scope": "Namespaced", "names": {"plural": "$1", "kind": "$2"}, "versions": [{"name": "v1", "served": true,
  "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": $3}}}}]}}
END
}
apply() { # KIND NAME SPEC
  k apply -f - <<< "{\"apiVersion\": \"$group/v1\", \"kind\": \"$1\", \"metadata\": {\"name\": \"$2\"}, \"spec\": $3}"
}
change() { k patch ship nina --type merge -p "$@"; }
repeat() { local i; for ((i = 0; i < $1; i++)); do printf %s "$2"; done; }

remove
cat > "$tmp/ships.yaml" << END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: ships.$group, labels: { test: $NS } }
spec:
  group: $group
  scope: Namespaced
  names: { plural: ships, kind: Ship, shortNames: [shp] }
  versions:
    - name: v1
      served: true
      storage: true
      subresources:
        status: {}
        scale: { specReplicasPath: .spec.crew, statusReplicasPath: .status.crew }
      additionalPrinterColumns:
        - { name: Crew, type: integer, jsonPath: .spec.crew }
        - { name: Port, type: string, jsonPath: .spec.port }
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              x-kubernetes-validations:
                - rule: self.crew <= self.berths
                  messageExpression: "'there are only %d berths'.format([self.berths])"
                  fieldPath: .crew
                  reason: FieldValueForbidden
              properties:
                crew: { type: integer, default: 1, description: How many sail. }
                berths: { type: integer, default: 5 }
                port:
                  type: string
                  x-kubernetes-validations: [{ rule: self == oldSelf, message: is immutable }]
            status:
              type: object
              properties:
                crew: { type: integer, x-kubernetes-validations: [{ rule: self >= 0 }] }
END
kubectl apply -f "$tmp/ships.yaml" > /dev/null
served ships
eventually 60 says 'How many sail.' kubectl explain ships.spec.crew
apply Ship nina '{"port": "Palos"}' > /dev/null
is "$(k get shp | xargs)" 'NAME CREW PORT nina 1 Palos'
change '{"spec": {"berths": 4}}' > /dev/null
k scale ship nina --replicas 3 > /dev/null
change '{"status": {"crew": 3}}' --subresource status > /dev/null
k wait ship/nina --for 'jsonpath={.status.crew}=3' --timeout=60s > /dev/null
is "$(k get ship nina -o jsonpath='{.spec.crew} {.metadata.generation}')" '3 3'
ok 'apply, get, explain, patch, scale and wait'

is "$(k get ship nina --subresource scale | xargs | cut -d' ' -f1-3,5-7)" 'NAME DESIRED AVAILABLE nina 3 3'
apply_scale() { # REPLICAS [FLAG]
  k apply --server-side --subresource scale --field-manager pilot "${@:2}" -f - <<< "{\"apiVersion\": \"$group/v1\", \"kind\": \"Ship\", \"metadata\": {\"name\": \"nina\"}, \"spec\": {\"replicas\": $1}}"
}
refused 'conflict with "kubectl" with subresource "scale" using autoscaling/v1: .spec.replicas' apply_scale 2
apply_scale 2 --force-conflicts > /dev/null
is "$(k get ship nina -o jsonpath='{.spec.crew} {.spec.port}')" '2 Palos'
refused 'have spec.replicas' apply_scale null
apply_scale 3 > /dev/null
ok 'a scale has columns, and applying one meets the other owners of the replicas'

refused 'spec.crew: Forbidden: there are only 5 berths' apply Ship pinta '{"crew": 6}'
refused 'some validation rules were not checked' apply Ship pinta '{"crew": "six"}'
refused 'there are only 4 berths' k scale ship nina --replicas 9
refused 'spec.port: Invalid value: "Lagos": is immutable' change '{"spec": {"port": "Lagos"}}'
refused 'failed rule: self >= 0' change '{"status": {"crew": -1}}' --subresource status
sed 's/self.crew <=/2 * &/' "$tmp/ships.yaml" | kubectl apply -f - > /dev/null
eventually 60 refused 'only 5 berths' change '{"spec": {"berths": 5}}' --dry-run=server
k label ship nina still=afloat > /dev/null
ok 'rules hold for objects, scale and status; a new rule spares what does not change'

ruled() { define bads Bad "{\"type\": \"array\", \"items\": {\"type\": \"string\"}, \"x-kubernetes-validations\": [{\"rule\": \"$1\"}]}"; }
refused 'type: Required value' define bads Bad '{}'
refused 'repeats too much' define bads Bad '{"type": "string", "pattern": "((a{1000}){1000}){1000}"}'
refused 'compilation failed' ruled 'self =='
refused "undeclared reference to 'sink'" ruled 'self.sink()'
refused 'estimated rule cost exceeds budget' ruled 'self.all(a, self.all(b, a == b))'
refused 'more than 128 levels' ruled "$(repeat 2000 1+)1 > 0"
nested() { echo "$(repeat "$1" '{"type": "array", "items": '){\"type\": \"string\"}$(repeat "$1" '}')"; }
refused 'exceeded max depth' define bads Bad "$(nested 500)"
define deeps Deep "$(nested 110)" > /dev/null
served deeps
apply Deep one "$(repeat 110 '[')$(repeat 110 ']')" > /dev/null
define larges Large "{\"type\": \"string\", \"description\": \"$(printf '%01000000d' 0)\"}" > /dev/null
served larges
define tags Tag '{"type": "object", "properties": {"key": {"type": "string", "pattern": "^\\Qa.\\E[\\p{L}\\p{N}]{1,256}$"},
  "of": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}}}' > /dev/null
served tags
apply Tag one '{"key": "a.été"}' > /dev/null
refused 'should match' apply Tag two '{"key": "abété"}'
refused 'spec.of.metadata.colour' apply Tag two '{"of": {"apiVersion": "v1", "kind": "Pod", "metadata": {"colour": "red"}}}'
kubectl delete crd "deeps.$group" "larges.$group" --timeout=60s > /dev/null
ok 'bad definitions are refused; a deep one and one of 1 MB are served'

define boats Ship '{"type": "object"}' > /dev/null
eventually 60 says 'is already in use' kubectl get crd "boats.$group" -o jsonpath='{.status.conditions[?(@.type=="NamesAccepted")].message}'
k get ship nina > /dev/null
kubectl delete crd "ships.$group" --timeout=60s > /dev/null
served boats
ok 'a second definition of one kind waits until the name is free'

remove
kubectl apply -f "$tmp/ships.yaml" > /dev/null
served ships
gives '' k get "ships.$group" -o name
ok 'a definition that is made again has none of the old objects'
remove
rm -rf "$tmp"
