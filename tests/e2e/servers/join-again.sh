#!/usr/bin/env bash
# A server's join fails on a closed peer port, and the server is removed. It joins only with a new token, or with an empty data directory.
# long: 40
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 3 --nodes 1 --server-config 'election-timeout: 1000' --server-config 'heartbeat-interval: 200'
on() { lab exec server-3 -- "$@"; }
is_member() { "$CARAVEL" member list | grep -E "server-3 +$1"; }
has_exited() { lab status | grep -E '^server-3 +server +[^ ]+ +no '; }
move_data_away() { on mv /var/lib/caravel/server "/var/lib/caravel/old-$RANDOM"; }
set_new_token() {
  local config=$LAB/hosts/server-3/etc/config.yaml
  sed -i '/^token/d' "$config"
  echo "token: $("$CARAVEL" token create --role server)" >> "$config"
}
fail_to_join() {
  eventually 60 "$CARAVEL" member remove server-3
  eventually 60 has_exited
  move_data_away
  set_new_token
  on nft 'add table ip closed; add chain ip closed in { type filter hook input priority 0; }; add rule ip closed in tcp dport 2380 drop'
  lab start server-3
  eventually 60 is_member learner
  lab stop server-3
  eventually 60 "$CARAVEL" member remove server-3
  on nft delete table ip closed
}
lab stop node-1

fail_to_join
lab start server-3
eventually 60 grep -q 'does not admit this server' "$LAB/logs/server-3.log"
eventually 60 has_exited
set_new_token
lab start server-3
eventually 90 is_member voter
ok 'a removed learner does not return with its old token, but joins with a new one'

eventually 60 grep -q '"admitted": true' "$LAB/hosts/server-3/etc/peer/server.json"
fail_to_join
move_data_away
lab start server-3
eventually 90 is_member voter
ok 'it also joins after its data directory was moved away'
