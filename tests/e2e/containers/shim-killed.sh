#!/usr/bin/env bash
# A killed shim takes its container with it and nothing else, and the container is started again.
# long: 20
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
mark=36$$ # All labs on the machine share its process list.
k apply -f - > /dev/null << END
{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "two"}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [
 {"name": "hit", "image": "busybox:1.36", "command": ["sleep", "$mark"]}, {"name": "spared", "image": "busybox:1.36", "command": ["sleep", "3602"]}]}}
END
k wait --for=condition=Ready pod/two --timeout=60s > /dev/null
of() { k get pod two -o jsonpath="{.status.containerStatuses[?(@.name==\"$1\")]$2}"; }
id=$(of hit .containerID) id=${id#*://}
spared=$(of spared "['containerID','restartCount','state']")
shim=$(pgrep -f "shim run .*$id")
kill -9 "$shim"
watch_gives 60 1 of hit .restartCount
eventually 60 k wait --for=condition=Ready pod/two --timeout=1s
is "$(of spared "['containerID','restartCount','state']")" "$spared" 'the other container'
is "$(pgrep -fc "^sleep $mark\$")" 1 'processes of the container whose shim was killed'
ok 'a killed shim: its container is started again, no process is left over, the other one is untouched'

shim=$(pgrep -f "shim run .*$(of hit .containerID | sed 's|.*://||')")
parent=$(ps -o ppid= -p "$shim" | xargs)
shows 'shim parent' ps -o args= -p "$parent"
kill -9 "$parent"
k run later --image=busybox:1.36 --overrides="{\"spec\": {\"nodeName\": \"$(k get pod two -o jsonpath='{.spec.nodeName}')\"}}" \
  --command -- sleep 3603 > /dev/null
k wait --for=condition=Ready pod/later --timeout=60s > /dev/null
is "$(k exec two -c hit -- echo alive) $(of hit .restartCount)" 'alive 1' 'a container whose shim lost its parent'
ok "the shims' parent is replaced when it is killed, and its shims keep running"
k delete pod two later --now > /dev/null
