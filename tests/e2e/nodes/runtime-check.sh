#!/usr/bin/env bash
# A node is Ready only if a container can run on it.
# long: 25
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/pods.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/pods.bash"
# shellcheck source=tests/e2e/support/own-lab.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --nodes 1
NS=default
node() { lab exec node-1 -- "$@"; }

mkdir "$work"/{path,lower,scratch}
ln -s "$(command -v nft)" "$work/path/nft"
report=$(node env PATH="$work/path" "$CARAVEL" check) || die "$report"
has "$report" 'runs in /var/lib/caravel/node'
has "$report" 'no other program has one'
lab stop node-1 > /dev/null
hold_port='import socket, subprocess, sys; held = socket.create_server(("", 10250)); subprocess.run(sys.argv[1:])'
shows 'another program has TCP/10250' node python3 -c "$hold_port" "$CARAVEL" check
ok "the check reports another program on the port of a stopped daemon"
layers=/var/lib/caravel/node/containers
node mount -t tmpfs scratch "$work/scratch"
node mkdir "$work"/scratch/{u,w}
node mount -t overlay overlay -o "lowerdir=$work/lower,upperdir=$work/scratch/u,workdir=$work/scratch/w" $layers
lab start node-1 > /dev/null
shows 'cannot hold the writable layer' node "$CARAVEL" check
condition() { field node/node-1 ".status.conditions[?(@.type==\"Ready\")].$1"; }
watch_shows 60 'set node-data-dir to' condition message
is "$(condition status)" False
node umount --lazy $layers "$work/scratch"
watch_shows 60 True condition status
ok 'a node whose data directory cannot hold containers says so, and is NotReady until it can'
