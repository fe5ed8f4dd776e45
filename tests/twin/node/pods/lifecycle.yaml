# Ends and restarts
exit-code: {c: {run: exit 42}}
exit-signal: {spec: {shareProcessNamespace: true}, c: {run: 'kill -ABRT $$$$'}}
exit-leaves-child: {spec: {shareProcessNamespace: true}, c: {run: 'sleep 555 & echo parent'}, more: {other: {run: 'sleep 15; ps | grep -c "[s]leep 55[5]$"; true'}}}
exit-mixed: {c: {run: exit 0}, more: {b: {run: sleep 3; exit 1}}}
message-file: {c: {run: 'printf "last\nwords\n" > /tmp/why; ls -ln /tmp/why | cut -c1-10; exit 1', terminationMessagePath: /tmp/why, securityContext: *user}}
message-from-log: {c: {run: seq 200; printf partial; exit 1, terminationMessagePolicy: FallbackToLogsOnError}}
message-from-log-success: {c: {run: echo fine, terminationMessagePolicy: FallbackToLogsOnError}}
crash-loop:
  spec: *always
  c: {run: 'echo x >> /v/disk/n; echo run $(wc -l < /v/disk/n) $(ls /tmp /dev/shm); touch /tmp/f /dev/shm/f; echo why > /dev/termination-log; exit 3', mounts: [disk]}
  volumes: *disk
  steps: [{wait: c=CrashLoopBackOff/2}, {status: loop}, *logs, {previous: k logs $POD --previous}, {exec: k exec $POD -- id}, {table: "k get pod $POD --no-headers | awk '{ print $2, $3, $4 }'"}]
crash-start: {spec: *always, c: {command: [absent]}, steps: [{wait: c=CrashLoopBackOff/2}, {status: loop}, *logs]}
crash-then-success: {spec: {restartPolicy: OnFailure}, volumes: *disk, c: {run: '[ -e /v/disk/f ] || { touch /v/disk/f; exit 1; }', mounts: [disk]}}
deadline: {spec: {activeDeadlineSeconds: 20, restartPolicy: Always}, c: {run: sleep 900}, steps: [*ended, {status: end}]}
deadline-pending: {spec: {activeDeadlineSeconds: 10}, c: {image: "twin:absent"}}
message-in-volume: {volumes: *disk, c: {run: echo why > /v/disk/message; look /v; exit 1, mounts: [disk], terminationMessagePath: /v/disk/message}}
image-absent: {c: {image: "twin:absent"}, steps: *stuck}
image-invalid: {c: {image: "Twin:A:B"}, steps: *stuck}
image-unreachable: {c: {image: "127.0.0.1:5999/twin:plain", imagePullPolicy: Always}, steps: *not-pulled}
image-changed:
  spec: *always
  c: {run: echo version $VERSION; trap 'exit 0' TERM; sleep 900 & wait}
  steps: [*ready, {change: k set image pod/$POD c=twin:second}, {wait: '\+Ready.*c=running/1'}, {status: changed}, *logs, {previous: k logs $POD -p}]
stop-graceful: {spec: {terminationGracePeriodSeconds: 30}, c: {run: trap 'echo TERM; exit 0' TERM; sleep 900 & wait}, steps: *deleted}
stop-ignored: {c: {run: "trap 'echo TERM' TERM; while :; do sleep 1; done"}, steps: *deleted}
stop-signal-of-image: {spec: {terminationGracePeriodSeconds: 30}, c: {image: "twin:named", run: trap 'echo USR1; exit 7' USR1; sleep 900 & wait}, steps: *deleted}
stop-only-first-process:
  spec: {terminationGracePeriodSeconds: 30}
  c: {run: "sh -c \"trap 'echo child' TERM; sleep 900 & wait\" & trap 'sleep 2; echo parent; exit' TERM; wait"}
  steps: *deleted
stop-forced:
  spec: {terminationGracePeriodSeconds: 20}
  volumes: {host: {hostPath: {path: /run/%NS%/forced, type: DirectoryOrCreate}}}
  c: {run: "exec > /v/host/log; trap 'echo TERM; sleep 5; echo five-seconds; exit' TERM; sleep 900 & wait", mounts: [host], lifecycle: {preStop: {exec: {command: [sh, -c, echo hook > /v/host/hook]}}}}
  steps: [*ready, {sleep: 2}, {left: "k get pod $POD -o json | jq '.metadata = {name: \"reader\"} | .spec.containers[0].command = [\"cat\", \"/v/host/hook\", \"/v/host/log\"]' |
    { pod=$(cat); k delete pod $POD --force &> /dev/null; sleep 30; k create -f - <<< $pod; k wait pod/reader --for=jsonpath={.status.phase}=Succeeded --timeout=90s; k logs reader; }"}]
stop-while-pending: {c: {image: "twin:absent"}, steps: [{wait: NeverPull}, {delete: k delete pod $POD}, {wait: gone}, {status: end}]}
stop-during-init: {init: {first: {run: sleep 900}}, c: {run: *idle}, steps: [{wait: first=running}, {delete: k delete pod $POD}, {wait: gone}, {status: end}]}

# Hooks and probes
hook-order:
  spec: {terminationGracePeriodSeconds: 30}
  c: {run: trap 'echo TERM; exit 0' TERM; sleep 900 & wait, env: [{name: A, value: b}],
    lifecycle: {postStart: {exec: {command: [sh, -c, "echo post '$(A)' $A > /proc/1/fd/1"]}}, preStop: {exec: {command: [sh, -c, sleep 2; echo pre > /proc/1/fd/1]}}}}
  steps: *deleted
hook-post-fails: {c: {run: sleep 900, lifecycle: {postStart: {exec: {command: [sh, -c, echo out; exit 5]}}}}}
hook-post-missing: {c: {run: sleep 900, lifecycle: {postStart: {exec: {command: [absent]}}}}}
hook-post-refused: {c: {run: sleep 900, lifecycle: {postStart: {httpGet: {port: 81}}}}}
hook-post-hangs: {c: {run: echo started; sleep 900, lifecycle: {postStart: {exec: {command: [sleep, "600"]}}}}, steps: [{event: Started}, {sleep: 5}, {status: hanging}, *logs]}
hook-post-background: {c: {run: *idle, lifecycle: {postStart: {exec: {command: [sh, -c, sleep 10 & echo done]}}}}, steps: *runs}
hook-pre-fails: {spec: {terminationGracePeriodSeconds: 30}, c: {run: *idle, lifecycle: {preStop: {exec: {command: [sh, -c, echo out; exit 5]}}}}, steps: *deleted}
hook-pre-too-long: {spec: {terminationGracePeriodSeconds: 4}, c: {run: trap 'echo TERM; exit 0' TERM; sleep 900 & wait, lifecycle: {preStop: {exec: {command: [sleep, "60"]}}}}, steps: *deleted}
probe-not-ready: {c: {run: *idle, readinessProbe: {exec: {command: [sh, -c, echo why; exit 1]}, periodSeconds: 2, timeoutSeconds: 20}}, steps: &probed [{wait: c=running}, {sleep: 10}, {status: probed}]}
probe-timeout: {c: {run: *idle, readinessProbe: {exec: {command: [sleep, "30"]}, periodSeconds: 3}}, steps: *probed}
probe-missing-command: {c: {run: *idle, livenessProbe: {exec: {command: [absent]}, periodSeconds: 2, timeoutSeconds: 20}}, steps: *probed}
probe-no-shebang: {c: {run: *idle, livenessProbe: {exec: {command: [no-shebang]}, periodSeconds: 2, timeoutSeconds: 20}}}
probe-background: {c: {run: *idle, readinessProbe: {exec: {command: [sh, -c, sleep 8 & exit 0]}, periodSeconds: 3, timeoutSeconds: 5}}, steps: [{wait: c=running}, {sleep: 30}, {status: probed}]}
probe-http-404: {c: {command: [httpd, -f, -h, /data], readinessProbe: {httpGet: {port: 80, path: /absent}, periodSeconds: 2, timeoutSeconds: 20, initialDelaySeconds: 3}}, steps: *probed}
probe-tcp-refused: {c: {run: *idle, readinessProbe: {tcpSocket: {port: 81}, periodSeconds: 2, timeoutSeconds: 20}}, steps: *probed}
probe-grpc-refused: {c: {run: *idle, readinessProbe: {grpc: {port: 81}, periodSeconds: 2}}, steps: *probed}
probe-unknown-port: {c: {run: *idle, readinessProbe: {httpGet: {port: absent}, periodSeconds: 2}}, steps: *probed}
probe-request:
  c: {command: &server [nc, -ll, -p, "80", -e, sh, -c, 'while read -r line && [ ${#line} -gt 1 ]; do echo "@$line"; done > /tmp/new; mv /tmp/new /tmp/request; printf "HTTP/1.0 200 OK\r\n\r\n"'],
    readinessProbe: {httpGet: {port: 80, path: "a b/ü?x=1#part", httpHeaders: [{name: x-twice, value: a}, {name: X-Twice, value: b}]}, timeoutSeconds: 20}}
  steps: &request [*ready, {request: "k exec $POD -- cat /tmp/request"}]
probe-request-headers:
  c: {command: *server, readinessProbe: {httpGet: {port: 80, path: "/ok?a=b", httpHeaders: [{name: Host, value: site.test}, {name: Accept, value: ""}, {name: user-agent, value: mine}]}, timeoutSeconds: 20}}
  steps: *request
probe-answers:
  c: &answering
    command: [nc, -ll, -p, $(PORT), -e, sh, -c, 'while read -r line && [ ${#line} -gt 1 ]; do :; done; eval "$ANSWER"']
    env: [{name: PORT, value: "80"}, {name: ANSWER, value: 'printf "HTTP/1.1 200 OK\n\nbare line feeds\n"'}]
    readinessProbe: {httpGet: {port: 80}, periodSeconds: 3, timeoutSeconds: 10}
  more:
    no-reason: {<<: *answering, env: [{name: PORT, value: "81"}, {name: ANSWER, value: 'printf "HTTP/1.0 200\r\n\r\n"'}], readinessProbe: {httpGet: {port: 81}, periodSeconds: 3, timeoutSeconds: 10}}
    short-body: {<<: *answering, env: [{name: PORT, value: "82"}, {name: ANSWER, value: 'printf "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok"'}], readinessProbe: {httpGet: {port: 82}, periodSeconds: 3, timeoutSeconds: 10}}
    folded: {<<: *answering, env: [{name: PORT, value: "83"}, {name: ANSWER, value: 'printf "HTTP/1.1 200 OK\r\nA: b\r\n c\r\n\r\n"'}], readinessProbe: {httpGet: {port: 83}, periodSeconds: 3, timeoutSeconds: 10}}
    spaced: {<<: *answering, env: [{name: PORT, value: "84"}, {name: ANSWER, value: 'printf "HTTP/1.1 200 OK\r\nContent-Type : text/plain\r\n\r\n"'}], readinessProbe: {httpGet: {port: 84}, periodSeconds: 3, timeoutSeconds: 10}}
    endless: {<<: *answering, env: [{name: PORT, value: "85"}, {name: ANSWER, value: 'printf "HTTP/1.1 200 OK\r\n\r\n"; yes'}], readinessProbe: {httpGet: {port: 85}, periodSeconds: 3, timeoutSeconds: 10}}
    many-headers: {<<: *answering, env: [{name: PORT, value: "86"}, {name: ANSWER, value: 'printf "HTTP/1.1 200 OK\r\n"; printf "A%s: b\r\n" `seq 120`; printf "\r\n"'}], readinessProbe: {httpGet: {port: 86}, periodSeconds: 3, timeoutSeconds: 10}}
    no-location: {<<: *answering, env: [{name: PORT, value: "87"}, {name: ANSWER, value: 'printf "HTTP/1.1 302 Found\r\n\r\n"'}], readinessProbe: {httpGet: {port: 87}, periodSeconds: 3, timeoutSeconds: 10}}
  steps: [{wait: ^Running}, {sleep: 30}, {ready: "k get pod $POD -o jsonpath='{range .status.containerStatuses[*]}@{.name} {.ready}{\"\\n\"}{end}'"}]
probe-early-answer: {c: {command: [nc, -ll, -p, "88", -e, sh, -c, 'printf "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"; sleep 1'], readinessProbe: {httpGet: {port: 88}, initialDelaySeconds: 3, periodSeconds: 3, timeoutSeconds: 10}}, steps: [*ready]}
probe-liveness:
  spec: *always
  c: {run: trap 'echo TERM; exit 0' TERM; sleep 900 & wait, livenessProbe: {exec: {command: ["false"]}, initialDelaySeconds: 12, periodSeconds: 2, timeoutSeconds: 20, failureThreshold: 1}}
  steps: [{wait: c=running/1}, {status: restarted}, {previous: k logs $POD -p}]
probe-liveness-never: {c: {run: trap 'exit 1' TERM; sleep 900 & wait, livenessProbe: {exec: {command: ["false"]}, initialDelaySeconds: 3, periodSeconds: 2, timeoutSeconds: 20, failureThreshold: 1}}}
probe-startup: {c: {run: sleep 900, startupProbe: {tcpSocket: {port: 81}, periodSeconds: 2, failureThreshold: 3}}}
probe-gate: {spec: {readinessGates: [{conditionType: example.com/gate}]}, c: {run: *idle}, steps: [{wait: \+ContainersReady}, {status: gated}]}

# Init, sidecar and ephemeral containers
init-running: {init: {a: {run: echo a}, b: {run: sleep 900}, d: {run: echo d}}, c: {run: *idle}, steps: [{wait: b=running}, {status: init}, *logs, {later: k logs $POD -c d}]}
init-fails: {init: {a: {run: echo broken; exit 9}, b: {run: echo b}}, c: {run: echo c}}
init-loops: {spec: *always, init: {a: {run: echo broken; exit 9}}, c: {run: echo c}, steps: [{wait: a=CrashLoopBackOff/2}, {status: loop}, {logs: a}]}
sidecar-job: {init: {side: {run: trap 'echo TERM; exit 1' TERM; sleep 900 & wait, restartPolicy: Always}}, spec: {terminationGracePeriodSeconds: 30}, c: {run: sleep 3}}
sidecar-crashes: {init: {side: {run: sleep 4; exit 1, restartPolicy: Always}}, c: {run: *idle}, steps: [{wait: 'side=\w+/2'}, {table: "k get pod $POD -o jsonpath={.status.phase}"}]}
sidecar-not-started:
  init: {side: {run: *idle, restartPolicy: Always, startupProbe: {tcpSocket: {port: 81}, failureThreshold: 99}}}
  c: {run: *idle}
  steps: [{wait: side=running}, {sleep: 12}, {status: waiting}]
sidecar-then-init-fails: {init: {side: {run: *idle, restartPolicy: Always}, b: {run: sleep 2; exit 1}}, c: {run: echo c}}
ephemeral:
  spec: {securityContext: {<<: *user, fsGroup: 4000}}
  c: {run: *idle, resources: *small}
  steps: [*ready, {debug: k debug $POD -q --profile=general --image=twin:plain --image-pull-policy=Never -c e --target=c -- look processes identity cgroup names mounts},
    {wait: e=(Completed|Error)}, {status: debugged}, {logs: e}]
ephemeral-fails:
  spec: *always
  c: {run: *idle}
  steps: [*ready, {debug: k debug $POD -q --profile=general --image=twin:plain --image-pull-policy=Never -c e -- absent}, {wait: e=\w*Error}, {sleep: 15}, {status: debugged}]
