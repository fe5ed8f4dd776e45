#!/usr/bin/env bash
# Mounts at any path, environments byte for byte, starts that say why they fail, probes that leave nothing behind, streams to their end.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
work=$(mktemp -d)
trap 'rm -rf "$work"; kubectl delete namespace "$NS" --wait=false > /dev/null' EXIT
k create configmap files --from-literal=colour=green --from-literal=start=$'#!/bin/missing\n' > /dev/null
k create secret generic word --from-literal=WORD=$'gr\xfcn' > /dev/null
openssl req -x509 -nodes -subj /CN=web -newkey ec -pkeyopt ec_paramgen_curve:secp521r1 -keyout "$work/key" -out "$work/crt" 2> /dev/null
server() { echo "server { listen $1 ssl; ssl_certificate conf.d/crt; ssl_certificate_key conf.d/key; $2 return 200; }"; }
k create secret generic site --from-file="$work/key" --from-file="$work/crt" --from-literal="a.conf=$(
  server 441 'ssl_protocols TLSv1.2; ssl_ciphers ECDHE-ECDSA-AES256-SHA; ssl_ecdh_curve secp521r1;'
  server 442 'ssl_protocols TLSv1.3;')" > /dev/null
pod() { # NAME CONTAINER-FIELDS
  k apply -f - > /dev/null << END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: "${image:-busybox:1.36}", $2}]
  volumes:
  - {name: files, configMap: {name: files, defaultMode: 0755}}
  - {name: word, secret: {secretName: word}}
  - {name: site, secret: {secretName: site}}
  - {name: scratch, emptyDir: {}}
  - {name: zero, hostPath: {path: /dev/zero}}
END
}
idle='command: [sh, -c, "while :; do sleep 1; done"]'
pod mounts "$idle"', envFrom: [{secretRef: {name: word}}], volumeMounts: [
    {name: word, mountPath: /a/b/secret}, {name: files, mountPath: /a/b/one, subPath: colour}, {name: files, mountPath: a/b/},
    {name: scratch, mountPath: /a, readOnly: true}, {name: files, mountPath: "/x/../odd ,:\\name", subPath: .},
    {name: zero, mountPath: /dev/random}]'
pod own-dev "$idle"', volumeMounts: [{name: scratch, mountPath: /dev}, {name: files, mountPath: /dev/files}]'
pod interpreter 'command: [/app/start], volumeMounts: [{name: files, mountPath: /app}]'
pod file-on-directory "$idle"', volumeMounts: [{name: files, mountPath: /etc, subPath: colour}]'
pod probed "$idle"', readinessProbe: {periodSeconds: 1, exec: {command: [sh, -c,
    "echo >> /probes; (setsid sleep 777 &); sleep 777 | cat; true"]}}'
pod terminal 'tty: true, stdin: true, securityContext: {runAsUser: 1234}, command: [sh, -c, "echo reopened > /dev/stdout; sleep 3600"]'
image=nginx:1.23 pod https 'volumeMounts: [{name: site, mountPath: /etc/nginx/conf.d}],
    startupProbe: {httpGet: {scheme: HTTPS, port: 441}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 60},
    readinessProbe: {httpGet: {scheme: HTTPS, port: 442}, periodSeconds: 1, timeoutSeconds: 10}'
k wait --for=condition=Ready pod/{mounts,own-dev,terminal,https} --timeout=90s > /dev/null
ok 'HTTPS probes: P-521, and a CBC cipher suite'

is "$(k exec mounts -- cat /a/b/colour /a/b/one '/odd ,:\name/colour' /a/b/secret/WORD)" $'greengreengreengr\xfcn'
shows 'Read-only file system' k exec mounts -- touch /a/new
is "$(k exec mounts -- stat -c %t,%T /dev/random)" 1,5
is "$(k exec own-dev -- ls /dev /dev/files | xargs)" '/dev: files termination-log /dev/files: colour start'
ok 'volumes in read-only volumes, in any order, and over /dev'
has "$(k exec mounts -- cat /proc/1/environ | tr '\0' ' ')" $'WORD=gr\xfcn'
is "$(k exec mounts -- printenv WORD)" $'gr\xfcn'
ok 'a variable that is not UTF-8'
eventually 30 shows 'exec /app/start: no such file or directory (its interpreter "/bin/missing"' k logs interpreter
eventually 30 shows 'cannot mount a volume at "/etc": the volume or its subPath is a file' k describe pod file-on-directory
ok 'starts that fail say why'

# shellcheck disable=SC2016 # for the container's shell
eventually 60 k exec probed -- sh -c '[ "$(wc -l < /probes)" -ge 5 ]'
(($(k exec probed -- ps -o args | grep -c '^sleep 777' || true) <= 4)) || die 'timed-out probes leave processes behind'
ok 'a timed-out probe is killed with its children'
eventually 30 shows reopened k logs terminal
in_terminal() { python3 -c 'import pty, sys; pty.spawn(sys.argv[1:])' timeout --foreground 60 kubectl -n "$NS" "$@" < /dev/null; }
has "$(in_terminal exec -it terminal -- sh -c 'trap "" HUP; sleep 3600 & tty > /dev/stdout')" /dev/pts/
has "$(in_terminal exec -it own-dev -- sh -c 'test -t 0 && echo attached')" attached
is "$(k exec mounts -- sh -c '(sleep 3; echo late) &')" late
ok 'a user can reopen its terminal, and an exec ends with its output'
