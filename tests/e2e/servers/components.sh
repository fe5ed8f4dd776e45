#!/usr/bin/env bash
# A panic in each component of a server and a node is noticed: the component restarts, or its daemon exits. A stall makes the node NotReady.
# seconds: 5
# long: 25
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
grep -qaF CARAVEL_TEST_FAULTS "$CARAVEL" || skip 'the program was built without test hooks'
export CARAVEL_TEST_FAULTS=/var/lib/caravel/faults
# Resolving the backtrace of an injected panic takes about 100 ms, which would be reported as a slow poll.
export RUST_BACKTRACE=0
own_lab --servers 1 --nodes 1
hosts=(node-1 server-1)
declare -A prefix=([server-1]='' [node-1]=/api/v1/nodes/node-1/proxy) running finished essential
mkdir "$LAB"/hosts/{node-1,server-1}/lib/faults

get() { api "${prefix[$1]}$2"; } # HOST PATH
names() { # HOST CONDITION: the components for whose fields the Python expression is true
  get "$1" /debug/components | python3 -c 'import json, sys; print(*(c["name"] for c in json.load(sys.stdin) if eval(sys.argv[1], dict(c))))' "$2"
}
panic() { # HOST NAMES
  local name
  for name in $2; do : > "$LAB/hosts/$1/lib/faults/$name.panic"; done
}
shows_each() { # NAMES TEXT COMMAND...: the command prints the text for each name, which replaces its @
  local name out
  out=$("${@:3}" 2>&1) || true
  for name in $1; do has "$out" "${2/@/$name}"; done
}
has_restarted() { shows_each "$2" 'caravel_component_restarts_total{component="@"} 1' get "$1" /metrics; } # HOST NAMES
keeps_failing() { # HOST
  panic "$1" "${running[$1]}"
  gives "${running[$1]}" names "$1" crashLooping
}
has_exited() { # HOST
  lab status --output json | python3 -c 'import json, sys; sys.exit({h["name"]: h["running"] for h in json.load(sys.stdin)["hosts"]}[sys.argv[1]])' "$1"
}

for host in "${hosts[@]}"; do
  eventually 30 gives '' names "$host" 'state == "waiting" or restarts'
  running[$host]=$(names "$host" 'not essential and state != "finished"')
  finished[$host]=$(names "$host" 'not essential and state == "finished"')
  essential[$host]="$(names "$host" 'essential and state != "finished"') $(names "$host" 'essential and state == "finished"')"
  shows_each "${running[$host]} ${finished[$host]} ${essential[$host]}" "\`@\`" cat "$(dirname "${BASH_SOURCE[0]}")/../../../docs/reference/components.md"
done
has "${running[server-1]}" scheduler
has "${running[node-1]}" service-rules
has "${essential[server-1]}" raft
has "${essential[node-1]}" https
ok 'the daemons list their components, and the manual describes each'

for host in "${hosts[@]}"; do panic "$host" "${running[$host]}"; done
for host in "${hosts[@]}"; do
  eventually 30 has_restarted "$host" "${running[$host]}"
  eventually 30 shows_each "${running[$host]}" '[+]@ ok' get "$host" '/healthz?verbose'
done
shows_each "${running[*]}" 'component @ has restarted 1 time(s): panicked: injected by a test' "$CARAVEL" doctor
kubectl create deployment web --image=busybox:1.36 -- sh -c 'echo served > /tmp/index.html; exec httpd -f -h /tmp' > /dev/null
kubectl expose deployment web --port 80 > /dev/null
kubectl wait deployment web --for condition=Available --timeout=60s > /dev/null
eventually 30 gives served kubectl exec deployment/web -- timeout 3 wget -qO- http://web
ok 'after a panic in every running component, each has restarted, and a new pod is scheduled, run and routed to'
end_of_main_path

touch "$LAB/hosts/node-1/lib/faults/pods.stall" "$LAB/hosts/server-1/lib/faults/scheduler.stall"
kubectl wait node node-1 --for condition=Ready=False --timeout=30s > /dev/null
eventually 30 shows 'component pods makes no progress' node_condition node-1 Ready message
shows_each 'pods syncloop' '[-]@ failed' get node-1 /healthz
eventually 30 shows '[-]scheduler failed' get server-1 /healthz
gives ok get server-1 /readyz
report=$("$CARAVEL" doctor) && die "doctor found no problem: $report"
has "$report" 'node node-1: component pods makes no progress'
has "$report" 'server server-1: component scheduler makes no progress'
rm "$LAB"/hosts/*/lib/faults/*.stall
kubectl wait node node-1 --for condition=Ready --timeout=30s > /dev/null
for host in "${hosts[@]}"; do eventually 30 gives ok get "$host" /healthz; done
ok 'a stall fails /healthz and makes the node NotReady, until it ends'

# One restart fails a health check for only a second, which a poll could miss.
for host in "${hosts[@]}"; do panic "$host" "${running[$host]}"; done
for host in "${hosts[@]}"; do
  eventually 60 keeps_failing "$host"
  shows_each "${running[$host]}" '[-]@ failed' get "$host" '/healthz?verbose'
  shows_each "${running[$host]}" 'caravel_component_healthy{component="@"} 0' get "$host" /metrics
done
shows_each "${running[*]}" 'component @ keeps failing: panicked: injected by a test' "$CARAVEL" doctor
rm -f "$LAB"/hosts/*/lib/faults/*.panic
ok 'each component that keeps failing fails its health check, and doctor names it'

for host in "${hosts[@]}"; do
  has_stopped=''
  for name in ${essential[$host]}; do
    panic "$host" "$name"
    [[ -z $has_stopped ]] || lab start "$host"
    has_stopped=1
    eventually 60 grep -qF "the component $name stopped: panicked" "$LAB/logs/$host.log"
    eventually 30 has_exited "$host"
  done
  panic "$host" "${finished[$host]}"
  lab start "$host"
  eventually 60 has_restarted "$host" "${finished[$host]}"
  eventually 60 gives ok get "$host" /healthz
done
kubectl wait node node-1 --for condition=Ready --timeout=60s > /dev/null
ok 'a panic in an essential component ends its daemon, and components that run only at start are restarted too'
