# Logs and streams
log-options:
  c: {run: 'echo early; sleep 6; printf "crlf\r\n\n\377\000x\n"; sleep 1; echo err >&2; sleep 1; printf "half "; sleep 1; echo whole; printf end'}
  steps: [*ended, {all: k logs $POD}, {timestamps: k logs $POD --timestamps}, {tail: k logs $POD --tail=2}, {tail-0: k logs $POD --tail=0}, {bytes: k logs $POD --limit-bytes=8},
    {bytes-timestamps: k logs $POD --limit-bytes=40 --timestamps | wc -c}, {tail-bytes: k logs $POD --tail=3 --limit-bytes=6}, {follow: k logs $POD -f --tail=1}, {previous: k logs $POD -p},
    {since-time: "k logs $POD --since-time=$(k logs $POD --timestamps | sed -n 2p | cut -c1-19)Z"}, {since: sleep 3; k logs $POD --since=1s}, {other: k logs $POD -c absent}]
log-long-lines:
  c: {run: 'echo first; head -c 40000 /dev/zero | tr "\0" x; echo; echo last'}
  steps: [*ended, {all: "k logs $POD | awk '{ print length }'"}, {timestamps: "k logs $POD --timestamps | awk '{ print length }'"}, {tail: "k logs $POD --tail=2 | awk '{ print length }'"}]
log-partial-running:
  c: {run: printf 'line\nprompt> '; sleep 900}
  steps: [*ready, {sleep: 3}, *logs]
# Under load, containerd loses the output that it has not read when the container exits.
log-burst: {c: {run: seq 100000; sleep 15}, steps: [*ended, {sum: k logs $POD | cksum}]}
log-rotated:
  c: {run: 'for i in $(seq 14); do yes $(printf %099d $i) | head -n 10000; done; sleep 25; echo after; sleep 900'}
  steps: [*ready, {sleep: 45}, {last: k logs $POD --tail=1}]
log-follow-rotated:
  c: {run: 'until [ -e /tmp/go ]; do sleep 1; done; for i in $(seq 25); do yes $(printf %0999d $i) | head -n 1000; sleep 1; done'}
  steps: [*ready, {lines: "(sleep 5; k exec $POD -- touch /tmp/go) & k logs -f $POD | wc -l"}]
log-tty: {c: {run: echo out; echo err >&2; printf end, tty: true}}
stdin-closed: {c: {run: cat; echo end}}
stdin-open: {c: {run: cat; echo end, stdin: true}, steps: [*ready, {attach: '(echo hello; sleep 3) | timeout 20 kubectl -n $NS attach -qi $POD'}, {sleep: 5}, {status: after}, *logs]}
stdin-once: {c: {run: wc -c, stdin: true, stdinOnce: true}, steps: [*ready, {attach: head -c 1000000 /dev/zero | k attach -qi $POD}, *ended, *logs]}
exec-results:
  c: {run: *idle}
  steps: [*ready, {code: "k exec $POD -- sh -c 'exit 7'"}, {signal: "k exec $POD -- sh -c 'kill -9 $$'"}, {missing: k exec $POD -- absent}, {not-executable: k exec $POD -- /etc/passwd},
    {no-shebang: k exec $POD -- no-shebang}, {stdin: head -c 3000000 /dev/zero | k exec -i $POD -- wc -c}, {spdy: echo in | KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false k exec -i $POD -- cat},
    {background: "timeout 25 kubectl -n $NS exec $POD -- sh -c 'sleep 60 & echo started'"},
    {abandoned: "timeout 8 kubectl -n $NS exec $POD -- sleep 333; sleep 5; k exec $POD -- sh -c 'ps | grep -c \"[s]leep 333\"'"}]
node-files:
  c: {run: echo hello; sleep 900}
  steps: [*ready, {sleep: 20},
    {summary: "kubectl get --raw /api/v1/nodes/$NODE/proxy/stats/summary | jq -r --arg ns $NS '.pods[] | select(.podRef == (.podRef + {name: \"node-files\", namespace: $ns})) |
      paths(scalars) | map(strings) | \"@\" + join(\".\") + \" present\"'"},
    {cadvisor: "kubectl get --raw /api/v1/nodes/$NODE/proxy/metrics/cadvisor | grep \"namespace=.$NS.,.*pod=.$POD\" | sed 's/{.*/ present/; s/^/@/' | sort -u"}]
