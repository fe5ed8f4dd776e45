#!/usr/bin/env bash
# A pod that opens connections without end is stopped before it fills its node's conntrack table.
# long: 30
# tags: fresh-lab heavy
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
conntrack() { lab exec node-1 -- cat "/proc/sys/net/netfilter/nf_conntrack_$1"; }
run() { k run "$1" --image=busybox:1.36 --overrides='{"spec": {"nodeName": "node-1", "terminationGracePeriodSeconds": 0}}' -- "${@:2}"; }
mark="sleep 8$$"
run web httpd -f -p 8080 -h /etc
run client sleep 900
run greedy sh -c "exec $mark"
k wait --for=condition=Ready pod --all --timeout=90s
web=$(k get pod web -o jsonpath='{.status.podIP}')

# Each datagram has another pair of ports, and so gets an entry of its own.
greedy=$(pgrep -xf "$mark")
timeout 120 nsenter --net --target "$greedy" python3 -c '
import socket, sys, time
while True:
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        for port in range(1, 5001):
            sender.sendto(b"a", (sys.argv[1], port))
    time.sleep(0.02)' "$web" &
flood=$!
trap 'kill $flood 2> /dev/null || true' EXIT
watch_shows 100 'outgoing connections hold' k get events --field-selector involvedObject.name=greedy,reason=ConnectionLimitReached
count=$(conntrack count) max=$(conntrack max)
is "$((count < max * 15 / 16))" 1
gives web k exec client -- timeout 10 wget -qO- "http://$web:8080/hostname"
ok "a pod is limited before the table is full, which its events show, and other pods still connect"
