# Each preStop hook records what the database had done by then. The sleeping container records the seconds since the database stopped.
apiVersion: v1
kind: Pod
metadata: {name: hooks}
spec:
  volumes: [{name: data, hostPath: {path: /var/lib/data}}, {name: hooks, hostPath: {path: /var/lib/hooks, type: DirectoryOrCreate}}]
  containers:
  - name: exec
    image: busybox:1.36
    volumeMounts: &mounts [{name: data, mountPath: /data}, {name: hooks, mountPath: /hooks}]
    command: [sh, -c, 'trap exit TERM; sleep 9999 & wait']
    lifecycle: {preStop: {exec: {command: [sh, -c, 'echo $(cat /data/runs) >> /hooks/exec']}}}
  - name: http
    image: busybox:1.36
    volumeMounts: *mounts
    ports: [{name: admin, containerPort: 8080}]
    command:
    - sh
    - -c
    - |
      mkdir -p /www/cgi-bin
      printf '#!/bin/sh\necho `cat /data/runs` >> /hooks/http; echo\n' > /www/cgi-bin/drain
      chmod +x /www/cgi-bin/drain
      trap exit TERM
      httpd -f -p 8080 -h /www & wait
    lifecycle: {preStop: {httpGet: {port: admin, path: /cgi-bin/drain}}}
  - name: sleep
    image: busybox:1.36
    volumeMounts: *mounts
    command: [sh, -c, 'trap "expr \`date +%s\` - \`date -r /data/runs +%s\` >> /hooks/sleep; exit" TERM; sleep 9999 & wait']
    lifecycle: {preStop: {sleep: {seconds: 5}}}
