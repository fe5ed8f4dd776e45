#!/usr/bin/env bash
# The audit log, with a policy.
# seconds: 10
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
dir=$(mktemp -d)
cat > "$dir/policy.yaml" << 'END'
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
omitManagedFields: true
rules:
  - {level: None, userGroups: [system:nodes]}
  - {level: Metadata, resources: [{resources: [secrets]}]}
  - {level: RequestResponse, resources: [{resources: [configmaps]}]}
  - {level: Request, userGroups: [ops]}
  - {level: Metadata, nonResourceURLs: ['/ui/*', '/caravel.*', '/grpc.*']}
END

start() { # MESSAGE FLAGS...
  shows "$1" timeout 60 "$CARAVEL" server --config /dev/null --bind-address 127.0.0.1 --server-data-dir "$dir/data" --etc-dir "$dir/etc" "${@:2}"
}
start 'no kind "AuthenticationConfiguration"' --audit-log-path "$dir/no.log" --audit-policy-file <(echo 'kind: AuthenticationConfiguration')
ok "a server does not start with an invalid audit policy"

own_lab --nodes 1 --server-config "audit-log-path: $dir/audit.log" --server-config "audit-policy-file: $dir/policy.yaml"
trap 'leave_own_lab $?; rm -rf "$dir"' EXIT
json() { python3 -c 'import json, sys; it = json.load(sys.stdin); print(eval(sys.argv[1]))' "$1"; }
kubectl run shell --image=busybox:1.36 -- sleep 3600
"$CARAVEL" kubeconfig --kubeconfig "$KUBECONFIG" --user joe --group ops > "$dir/joe"
joe() { kubectl --kubeconfig "$dir/joe" "$@"; }

kubectl create secret generic hidden --from-literal=password=hunter2
kubectl create configmap shown --from-literal=color=blue
head -c 300000 /dev/zero | tr '\0' x > "$dir/large"
kubectl create configmap large --from-file="$dir/large"
kubectl create rolebinding ops --clusterrole=edit --group=ops
eventually 30 joe label --overwrite pod shell by=joe
audited() { # VERB NAME EXPRESSION: of the last such record
  grep -F "\"name\":\"$2\"" "$dir/audit.log" | grep -F "\"verb\":\"$1\"" | tail -n 1 | json "$3"
}
eventually 30 shows "('Request', 'joe', {'by': 'joe'}, False)" audited patch shell 'it["level"], it["user"]["username"], it["requestObject"]["metadata"]["labels"], "responseObject" in it'
is "$(audited create hidden 'it["level"], "requestObject" in it')" "('Metadata', False)"
is "$(audited create shown 'it["requestObject"]["data"], it["responseObject"]["data"], "managedFields" in str(it)')" "({'color': 'blue'}, {'color': 'blue'}, False)"
is "$(audited create large 'it["annotations"]["audit.k8s.io/truncated"], "requestObject" in it')" "('true', False)"
grep -q '"requestURI":"/caravel.cluster.v1.Join/SignNode"' "$dir/audit.log" || die "the node's join is not audited"
# This is a gRPC message with only the token's ID, `abcdef`.
printf '\0\0\0\0\10\n\6abcdef' | curl --silent --insecure --noproxy '*' --http2 --header 'content-type: application/grpc' --data-binary @- \
  "$(kubectl config view --minify --output 'jsonpath={..server}')/caravel.cluster.v1.Join/SignNode"
eventually 30 grep -E 'Join/SignNode.*"code":40[13]' "$dir/audit.log"
for absent in system:node: RequestReceived\" "$(printf hunter2 | base64)"; do
  if grep -qF -- "$absent" "$dir/audit.log"; then die "the audit log has $absent"; fi
done
ok "the audit policy chooses each request's level"
