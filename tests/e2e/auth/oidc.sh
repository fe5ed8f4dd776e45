#!/usr/bin/env bash
# OIDC by flags and by file, and the web UI's token relay.
# seconds: 15
# long: 30
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
dir=$(mktemp -d) issuer=https://127.0.0.1:18540 second=https://127.0.0.1:18541
export KUBECACHEDIR=$dir/cache
provider() { python3 "$here/../support/oidc_provider.py" "$1" "$dir/${IDP:-one}" "${@:2}"; }
serve() { # shellcheck disable=SC2016 # for the shell on that host
  lab exec server-1 -- sh -c 'echo $$ > "$0/pid"; exec /usr/bin/python3 "$1" serve "$0"' "$dir/$1" "$here/../support/oidc_provider.py" >> "$dir/$1/log" 2>&1 &
}
provider init "$issuer"
IDP=two provider init "$second"
echo 3600 | tee "$dir"/{one,two}/lifetime > /dev/null
cat > "$dir/policy.yaml" << 'END'
apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{level: Metadata, nonResourceURLs: ['/ui/*', '/caravel.*', '/grpc.*']}]
END

start() { # MESSAGE FLAGS...
  shows "$1" timeout 60 "$CARAVEL" server --config /dev/null --bind-address 127.0.0.1 --server-data-dir "$dir/data" --etc-dir "$dir/etc" "${@:2}"
}
start 'must be specified together' --oidc-groups-claim groups
start 'URL scheme must be https' --oidc-issuer-url http://127.0.0.1:1 --oidc-client-id a
start 'unsupported signing alg: "HS256"' --oidc-issuer-url "$issuer" --oidc-client-id a --oidc-signing-algs HS256
start 'mutually exclusive' --oidc-client-id a --authentication-config "$dir/one/authentication.yaml"
ok "a server does not start with invalid settings"

own_lab --nodes 1 --server-config "oidc-issuer-url: $issuer" --server-config 'oidc-client-id: caravel' \
  --server-config "oidc-ca-file: $dir/one/ca.crt" --server-config 'oidc-groups-claim: groups' --server-config 'oidc-groups-prefix: "oidc:"' \
  --server-config 'oidc-required-claim: [email=jane@example.com]' \
  --server-config "audit-log-path: $dir/audit.log" --server-config "audit-policy-file: $dir/policy.yaml"
clean() { # EXIT-STATUS
  cat "$dir"/*/pid 2> /dev/null | xargs -r kill -KILL 2> /dev/null || true
  leave_own_lab "$1"
  rm -rf "$dir"
}
trap 'clean $?' EXIT
server=$(kubectl config view --minify --output 'jsonpath={.clusters[0].cluster.server}')
kubectl config view --minify --flatten --output 'jsonpath={.clusters[0].cluster.certificate-authority-data}' | base64 -d > "$dir/ca.crt"
as() { kubectl --kubeconfig /dev/null --server "$server" --certificate-authority "$dir/ca.crt" --token "$1" "${@:2}"; } # TOKEN ARGS...
whoami() { as "$1" auth whoami --output 'jsonpath={.status.userInfo.username} {.status.userInfo.groups}'; }
http() { curl -sS --max-time 60 --cacert "$dir/ca.crt" "$server$1" "${@:2}"; }
code() { http "$@" --output /dev/null --write-out '%{http_code}'; }
logged() { grep -qF -- "$1" "$LAB/logs/server-1.log" || { echo "not logged: $1"; return 1; }; }
rejected() { # TOKEN LOG-LINE
  is "$(code /api --header "Authorization: Bearer $1")" 401 "$2"
  eventually 30 logged "$2"
}
json() { python3 -c 'import json, sys; it = json.load(sys.stdin); print(eval(sys.argv[1]))' "$1"; }
kubectl run shell --image=busybox:1.36 -- sleep 3600

token=$(provider token)
rejected "$token" 'oidc: authenticator not initialized'
is "$(http /ui/oidc/providers | json it)" "[{'issuer': '$issuer'}]"
serve one
eventually 60 whoami "$token"
is "$(whoami "$token")" "$issuer#1001 "'["oidc:dev","system:authenticated"]'
shows Forbidden as "$token" get pods
kubectl create rolebinding dev --clusterrole=edit --group=oidc:dev
eventually 30 as "$token" get pods
ok "the server starts without its provider, and accepts its tokens once it is up"

rejected "$(provider token '{"exp": 1000}')" 'token is expired'
rejected "$(provider token '{"aud": "other"}')" 'expected audience in'
rejected "$(provider token '{"iss": "https://other.test"}')" 'is not configured'
rejected "$(provider token '{"email": "joe@example.com"}')" 'required claim email value does not match'
for algorithm in none HS256 PS256; do
  rejected "$(provider token '{}' "{\"alg\": \"$algorithm\"}")" "got \\\"$algorithm\\\""
done
forged=$(provider token '{"sub": "root"}')
rejected "${forged%.*}.${token##*.}" 'failed to verify id token signature'
if logged "${token##*.}" > /dev/null; then die "a token is in the log"; fi
ok "expired, unsigned, forged and misdirected tokens get 401 and a log line"

old=$token
provider rotate
token=$(provider token)
eventually 60 whoami "$token"
is "$(code /api --header "Authorization: Bearer $old")" 401 'a withdrawn key'
before=$(grep -c /keys "$dir/one/log") began=$SECONDS
is "$(http '/api?[1-40]' --parallel --no-progress-meter --header "Authorization: Bearer $old" | grep -o '"code":401' | wc -l)" 40
(($(grep -c /keys "$dir/one/log") - before <= (SECONDS - began) / 2 + 3)) || die "unknown keys are fetched without a limit"
ok "a new key is fetched at once, the old one stops working, and fetches are limited"

review() { echo "{\"apiVersion\": \"authentication.k8s.io/v1\", \"kind\": \"TokenReview\", \"metadata\": {}, \"spec\": {\"token\": \"$1\", \"audiences\": [${2:-}]}}" | kubectl create -f - --output 'jsonpath={.status}'; }
has "$(review "$token")" "\"username\":\"$issuer#1001\""
has "$(review "$token" '"vault"')" 'valid only for the audience'
has "$(review "$(provider token '{"exp": 1000}')")" 'token is expired'
kubectl wait pod/shell --for=condition=Ready --timeout=120s
socket() { # SUBPROTOCOLS
  http '/api/v1/namespaces/default/pods/shell/exec?command=echo&command=hello&stdout=true' --http1.1 --include --header 'Connection: Upgrade' \
    --header 'Upgrade: websocket' --header 'Sec-WebSocket-Version: 13' --header 'Sec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==' \
    --header "Sec-WebSocket-Protocol: v5.channel.k8s.io, $1" 2>&1 | tr -d '\0' || true
}
protocol() { echo "base64url.bearer.authorization.k8s.io.$(printf %s "$1" | basenc --base64url -w0 | tr -d =)"; }
response=$(socket "$(protocol "$token")")
has "$response" 'HTTP/1.1 101'
has "$response" hello
[[ $response != *base64url* ]] || die "the token was echoed"
for offered in "$(protocol "$(provider token '{"exp": 1000}')")" "$(protocol "$token")=!" "$(protocol "$token"), $(protocol "$token")"; do
  has "$(socket "$offered")" 'HTTP/1.1 401'
done
source "$here/../support/grpc.bash"
generate_stubs "$dir"
grpc() { # TOKEN COMMAND...
  kubectl config view --minify --flatten --output json | json "json.dumps(it | {'users': [{'name': it['users'][0]['name'], 'user': {'token': '$1'}}]})" > "$dir/grpc.json"
  KUBECONFIG=$dir/grpc.json "${@:2}"
}
shows "PERMISSION_DENIED: secrets is forbidden: User \"$issuer#1001\"" grpc "$token" "${EXAMPLE_CLIENT[@]}" list v1/secrets kube-system
shows UNAUTHENTICATED grpc "$(provider token '{"exp": 1000}')" "$GRPC_PYTHON" -B -c 'import client
client.connect().unary_unary("/caravel.cluster.v1.Cluster/Members")(b"", timeout=60)'
ok "TokenReview, WebSockets and gRPC know the same user"

is "$(http /ui/oidc/providers | json 'it[0]["clientID"], it[0]["authorizationEndpoint"], it[0]["scopes"], it[0]["promptConsent"]')" \
  "('caravel', '$issuer/authorize', ['openid', 'email', 'groups', 'offline_access'], False)"
verifier=$(openssl rand -hex 32)
authorize() {
  local challenge
  challenge=$(printf %s "$verifier" | openssl dgst -sha256 -binary | basenc --base64url | tr -d =)
  lab exec server-1 -- curl -sS --cacert "$dir/one/ca.crt" --output /dev/null --write-out '%{redirect_url}' \
    "$issuer/authorize?client_id=caravel&response_type=code&scope=openid&code_challenge_method=S256&code_challenge=$challenge&redirect_uri=$server/ui/" |
    sed 's/.*code=//; s/&.*//'
}
relay() { http /ui/oidc/token --header 'Content-Type: application/json' --data "{\"issuer\": \"${2:-$issuer}\", $1}"; }
redeem() { relay "\"code\": \"$(authorize)\", \"codeVerifier\": \"$1\", \"redirectURI\": \"$server/ui/\""; }
refresh=$(redeem "$verifier" | json 'it["refreshToken"]')
has "$(whoami "$(relay "\"refreshToken\": \"$refresh\"" | json 'it["idToken"]')")" '#1001'
has "$(relay "\"refreshToken\": \"$refresh\"")" 'rejected the sign-in: invalid_grant'
has "$(redeem "x$verifier")" invalid_grant
has "$(relay '"refreshToken": "a"' "$second")" 'is not configured'
has "$(relay "\"refreshToken\": \"$(printf '%40000s' '')\"")" '"code":413'
is "$(code /ui/oidc/token --data '{}')" 415
ok "the web UI's relay redeems a code and a refresh token, at configured providers only"
end_of_main_path

kill -STOP "$(< "$dir/one/pid")"
code /api --header "Authorization: Bearer $old" > "$dir/waited" &
waiting=$!
whoami "$token" > /dev/null
kill -KILL "$(< "$dir/one/pid")"
rm "$dir/one/pid"
wait "$waiting"
is "$(< "$dir/waited")" 401
whoami "$token" > /dev/null
has "$(relay '"refreshToken": "a"')" 'is unavailable'
has "$(http '/ui/oidc/token?[1-100]' --data '{}')" 'too many sign-in requests'
ok "while the provider hangs or is down, its cached keys work; the relay is rate-limited"

grep -q 'Cluster/Members.*"code":401' "$dir/audit.log" || die "a refused gRPC call is not audited with its code"
for absent in "$refresh" "$verifier"; do
  if grep -qF -- "$absent" "$dir/audit.log"; then die "the audit log has $absent"; fi
done
ok "the audit log has a refused gRPC call, and no secret of a sign-in"

configure() { # EXPRESSION over the first provider's configuration `it`, its authenticator `a` and the second's `b`
  python3 -c 'import json, sys
it, other = (json.load(open(f"{sys.argv[1]}/{name}/authentication.yaml")) for name in ("one", "two"))
a, b, it["anonymous"] = it["jwt"][0], other["jwt"][0], {"enabled": True, "conditions": [{"path": "/livez"}]}
exec(sys.argv[2])
print(json.dumps(it))' "$dir" "$1" > "$dir/new" && mv "$dir/new" "$dir/authentication.yaml"
}
configure pass
echo 's3cret/+' > "$dir/one/secret"
serve one
serve two
lab stop server-1
sed -i '/^oidc-/d' "$LAB/hosts/server-1/etc/config.yaml"
printf '%s\n' "authentication-config: $dir/authentication.yaml" "ui-oidc-client-secret-file: $dir/one/secret" >> "$LAB/hosts/server-1/etc/config.yaml"
lab start server-1
eventually 120 shows jane@example.com whoami "$token"
for algorithm in RS384 RS512 PS256 PS384 PS512; do whoami "$(provider token '{}' "{\"alg\": \"$algorithm\"}")" > /dev/null; done
is "$(code /livez) $(code /readyz) $(code /version)" '200 200 401'
has "$(redeem "$verifier")" idToken
ok "a configuration file, with anonymous paths and a client secret"

other=$(IDP=two provider token '{"aud": "b", "groups": ["x"]}')
cp "$dir/two/jwk" "$dir/jwk"
printf '"%2000000s"' '' > "$dir/two/jwk"
configure 'it["jwt"].append(b)
b["issuer"] |= {"audiences": ["a", "b"], "audienceMatchPolicy": "MatchAny", "discoveryURL": b["issuer"]["url"] + "/.well-known/openid-configuration"}
b["claimMappings"] = {"username": {"expression": "\"two:\" + claims.sub"}, "groups": {"expression": "claims.groups"}}
b["userValidationRules"] = [{"expression": "user.groups.all(g, g != \"system:masters\")", "message": "reserved group"}]'
eventually 60 logged 'the response is larger than'
mv "$dir/jwk" "$dir/two/jwk"
eventually 60 shows 'two:1001 ["x",' whoami "$other"
rejected "$(IDP=two provider token '{"aud": "a", "groups": ["system:masters"]}')" 'reserved group'
lacks system:nodes whoami "$(IDP=two provider token '{"aud": "a", "groups": ["system:nodes"]}')"
is "$(code /api --header "Authorization: Bearer $(IDP=two provider token "{\"iss\": \"$issuer\"}")")" 401 "another issuer's key"
configure 'del a["claimMappings"]["username"]["prefix"]'
eventually 60 logged 'jwt[0].claimMappings.username.prefix: Required value'
whoami "$other" > /dev/null
lab stop server-1
lab start server-1
eventually 120 whoami "$other"
eventually 60 shows 'its last valid version applies' "$CARAVEL" doctor
configure pass
eventually 60 shows 401 code /api --header "Authorization: Bearer $other"
whoami "$token" > /dev/null
ok "a reload adds and removes an issuer; a broken change keeps the previous configuration, also after a restart"
