#!/usr/bin/env bash
# An NFS server that never answers. Real NFS mounts need `make vm`.
# long: 25
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/storage/volumes.bash
source "$(dirname "${BASH_SOURCE[0]}")/volumes.bash"
own_lab --nodes 1
finish() {
  local status=$?
  [[ ! -s $work/silent.pid ]] || kill "$(< "$work/silent.pid")" || true
  leave_own_lab $status
}
trap finish EXIT

# More pods than the daemon has threads for blocking work.
lab exec node-1 -- python3 -c "
import os, socket, time
listener = socket.create_server(('127.0.0.1', 2049), backlog=512)
print(os.getpid(), file=open('$work/silent.pid', 'w'), flush=True)
time.sleep(120)" &> /dev/null &
eventually 10 test -s "$work/silent.pid"
for i in {1..40}; do pod "nfs-$i" 'nfs: {server: 127.0.0.1, path: /}' 'nodeName: node-1, hostNetwork: true'; done | create
pod other 'emptyDir: {}' 'nodeName: node-1' | create
ready other
watch_shows 60 'NFS server 127.0.0.1: no response from 127.0.0.1:2049' events_of nfs-40
kubectl delete pods --all --timeout=60s > /dev/null
ok "pods of an NFS server that never answers hold up no other pod, and can be deleted"
