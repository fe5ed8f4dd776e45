#!/usr/bin/env bash
# A dead or isolated host is silent. `lab chaos` fails a site with one replica, passes it with three, and heals the lab if it is interrupted.
# seconds: 25
# long: 300
# tags: own-lab
# shellcheck disable=SC2154 # own_lab sets $work
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/chaos.bash"
own_lab --nodes 3 --images "$IMAGES/nginx.tar"
kubectl apply -f "$(dirname "${BASH_SOURCE[0]}")/../../../examples/first-light/" > /dev/null
kubectl scale deployment nginx --replicas=1 > /dev/null
kubectl rollout status deployment/nginx --timeout=90s > /dev/null
site=(--url http://nodes:30080/)
eventually 30 gives 1 sh -c 'kubectl get pods --output name | wc -l'
home=$(kubectl get pods --output 'jsonpath={.items[0].spec.nodeName}')

chaos 1 "${site[@]}" --host "$home" --duration 6s
holds '.faults[0] | .longestGapSeconds > 5 and .recoverySeconds > .repairedAfterSeconds and .prediction.impacts[0].outcome == "Interrupted"'
shows 'checks fail within' timeline
gives 1 python3 -c 'import sys, xml.etree.ElementTree as tree; print(len(tree.parse(sys.argv[1]).findall(".//failure")))' "$work/report/junit.xml"
shows '<svg' cat "$work/report/report.html"
ok "a site with one replica fails, and the reports say so"

# The status is 1 if the host refuses the connection, and 124 if it is silent.
knock() { lab exec server-1 -- timeout 1 bash -c "exec 3<> /dev/tcp/$1/9" 2> /dev/null || echo $?; }
eventually 10 gives 1 knock node-3
lab isolate node-3
gives 124 knock node-3
shows 'isolated: node-3' lab status
lab heal
eventually 10 gives 1 knock node-3
lab reboot node-3 --no-start
lab heal
gives 124 knock node-3
lab start node-3
eventually 10 gives 1 knock node-3
ok "an isolated host is silent until it is healed, and one without power until it is started"
end_of_main_path

chaos 2 --url http://nodes:30081/
shows 'the check fails without any fault' report .error
shows --disk-size lab chaos "${site[@]}" --fault disk
shows 'no Service default/none' lab chaos --url http://none.default.svc/
ok "a check that never passes, and a fault that the lab cannot have, get no verdict"

kubectl scale deployment nginx --replicas=3 > /dev/null
chaos 0 "${site[@]}"
gives 'server-1 node-1 node-2 node-3' report '[.faults[].host] | join(" ")'
shows 'node-2 is NotReady' timeline
ok "with three replicas, it survives the death of each host"

state() {
  lab status
  kubectl get nodes --output 'jsonpath={..unschedulable}'
  lab exec node-1 -- sh -c 'grep -c meminfo /proc/mounts; nft list tables netdev'
}
healthy=$(state)
for round in INT:power-off:130 TERM:isolate:143 HUP:memory:129 KILL:{power-off,drain,slow-link,memory,pause}:137; do
  IFS=: read -r signal fault expected <<< "$round"
  # A caller may have told this script to ignore SIGHUP.
  env --default-signal "$CARAVEL" lab chaos --dir "$LAB" --host node-1 --fault "$fault" --duration 5m -- true &
  run=$!
  eventually 60 differs "$healthy" state
  shows 'is running on this lab' lab heal
  kill -s "$signal" $run
  status=0
  wait $run || status=$?
  is $status "$expected"
  case $signal:$fault in
    KILL:pause) chaos 0 --host node-2 --fault kill --duration 1s -- true ;;
    KILL:*) shows "repaired the fault $fault of node-1" lab heal ;;
  esac
  gives "$healthy" state
done
ok "an interrupted run heals the lab, and after a killed one, lab heal or the next run does"
