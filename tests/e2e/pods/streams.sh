#!/usr/bin/env bash
# The streams of a container: terminals, exec, attach, and logs over a WebSocket.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"

pod terminal 'tty: true, stdin: true, securityContext: {runAsUser: 1234}, command: [sh, -c, "echo reopened > /dev/stdout; sleep 3600"]'
pod plain "$idle"
pod own-dev "$idle, volumeMounts: [{name: scratch, mountPath: /dev}]" 'volumes: [{name: scratch, emptyDir: {}}]'
pod reader 'command: [cat], stdin: true' 'restartPolicy: OnFailure'
ready terminal plain own-dev reader

eventually 30 shows reopened k logs terminal
in_terminal() { python3 -c 'import pty, sys; pty.spawn(sys.argv[1:])' timeout --foreground 60 kubectl -n "$NS" "$@" < /dev/null; }
has "$(in_terminal exec -it terminal -- sh -c 'trap "" HUP; sleep 3600 & tty > /dev/stdout')" /dev/pts/
has "$(in_terminal exec -it own-dev -- sh -c 'test -t 0 && echo attached')" attached
is "$(k exec plain -- sh -c '(sleep 3; echo late) &')" late
ok 'a user can reopen its terminal, and an exec ends with its output'

k create rolebinding edit --clusterrole=edit --serviceaccount="$NS:default"
log=$(curl -sik --noproxy '*' --http1.1 --max-time 20 -H 'Connection: Upgrade' -H 'Upgrade: websocket' -H "Authorization: Bearer $(k create token default)" \
  -H 'Sec-WebSocket-Version: 13' -H 'Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==' -H 'Sec-WebSocket-Protocol: binary.k8s.io' \
  "$(kubectl config view --minify -o jsonpath='{..server}')/api/v1/namespaces/$NS/pods/plain/log" | tr -cd '[:print:]' || true)
has "$log" 's3pPLMBiTxaQ9kYGzzhZRbK+xOo='
has "$log" "$(k logs plain --tail=1 | tr -cd '[:print:]')"
ok "a pod's log is sent over a WebSocket"

restart_node_of reader
echo hello | timeout 30 kubectl -n "$NS" attach -i reader
eventually 30 shows hello k logs reader
is "$(field pod/reader '..restartCount')" 0
ok "attach returns, and leaves the container's input open"
