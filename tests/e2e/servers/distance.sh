#!/usr/bin/env bash
# Three distant servers serve with default settings, and the lab's faults apply to pods. Under load and with packet loss: make chaos.
# seconds: 15
# long: 50
# tags: own-lab sensitive
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
# shellcheck source=tests/e2e/support/network.bash
source "$(dirname "${BASH_SOURCE[0]}")/../support/network.bash"
own_lab --servers 3 --nodes 2 --api-address
web_pods 1 2
other=$(field pod/on-2 '{.status.podIP}')
for fault in cut 'delay 1ms --loss 100'; do
  read -ra words <<< "$fault"
  eventually 30 from_pod on-1 "$other" 8080
  lab "${words[0]}" node-1 node-2 "${words[@]:1}"
  fails_in_pod from_pod on-1 "$other" 8080 || die "a pod's packets pass: $fault"
  lab heal node-1 node-2
done
eventually 30 from_pod on-1 "$other" 8080
shows 'between 0 and 100' lab delay node-1 node-2 1ms --loss NaN || die 'a loss that is no number was accepted'
ok 'a cut and a delay apply to pods'

for n in 1 2 3; do lab delay "server-$n" "server-$((n % 3 + 1))" 300ms --jitter 60ms; done
has "$(lab status)" 'delay: server-1 -> server-3 (round trip 300 ms'
kubectl create configmap far
for n in 1 2 3; do
  eventually 30 kubectl --server "https://$(host_ip "server-$n"):6443" label configmap far --overwrite "by-$n=yes"
done
is "$(field configmap/far '{.metadata.labels.*}')" 'yes yes yes'
end_of_main_path
names_distance() { [[ $("$CARAVEL" doctor) == *'a round trip from the leader to server'*transfer-leadership* ]]; }
eventually 90 names_distance
shared=$(host_ip node-1)
eventually 60 one_owner "${shared%.*}.10"
lab heal
lacks 'delay:' lab status || die 'a delay is left'
ok 'servers that are 300 ms apart serve, and doctor names them'
