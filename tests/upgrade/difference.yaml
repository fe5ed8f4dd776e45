# The objects of tests/upgrade/difference. A pod logs what it observes. Those called `plain` must behave alike on all releases.
apiVersion: v1
kind: Pod
metadata: {name: plain, labels: {site: plain}}
spec:
  terminationGracePeriodSeconds: 2
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'id; umask; ls /dev; grep -E "^(Cap|Seccomp:|NoNew)" /proc/1/status; cat /etc/resolv.conf; touch /index.html; httpd -f -h /']
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: plain}
spec:
  selector: {matchLabels: {app: Deployment}}
  template:
    metadata: {labels: {app: Deployment}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
      - name: main
        image: busybox:1.36
        command: [sh, -c, 'sleep 1d']
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: plain}
spec:
  selector: {matchLabels: {app: StatefulSet}}
  template:
    metadata: {labels: {app: StatefulSet}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
      - name: main
        image: busybox:1.36
        command: [sh, -c, 'sleep 1d']
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: plain}
spec:
  selector: {matchLabels: {app: DaemonSet}}
  template:
    metadata: {labels: {app: DaemonSet}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
      - name: main
        image: busybox:1.36
        command: [sh, -c, 'sleep 1d']
---
apiVersion: batch/v1
kind: Job
metadata: {name: plain}
spec:
  template:
    spec:
      terminationGracePeriodSeconds: 2
      restartPolicy: Never
      containers:
      - name: main
        image: busybox:1.36
        command: [sh, -c, 'true']
---
apiVersion: v1
kind: Service
metadata: {name: plain}
spec:
  selector: {site: plain}
  ports: [{port: 80, targetPort: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: unknown-port}
spec:
  selector: {site: plain}
  ports: [{port: 80, targetPort: absent}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: plain}
spec:
  rules: [{host: plain.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: plain, port: {number: 80}}}}]}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: neighbour}
spec:
  rules: [{host: shop.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: plain, port: {number: 80}}}}]}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: client-certificate, annotations: {nginx.ingress.kubernetes.io/auth-tls-secret: default/ca}}
spec:
  rules: [{host: shop.test, http: {paths: [{path: /admin, pathType: Prefix, backend: {service: {name: plain, port: {number: 80}}}}]}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: rewrite, annotations: {nginx.ingress.kubernetes.io/rewrite-target: /}}
spec:
  rules: [{host: rewrite.test, http: {paths: [{path: /old, pathType: Prefix, backend: {service: {name: plain, port: {number: 80}}}}]}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: snippet, annotations: {nginx.ingress.kubernetes.io/configuration-snippet: "deny all;"}}
spec:
  rules: [{host: snippet.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: plain, port: {number: 80}}}}]}}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: header, annotations: {nginx.ingress.kubernetes.io/configuration-snippet: "add_header A b;"}}
spec:
  rules: [{host: header.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: plain, port: {number: 80}}}}]}}]
---
apiVersion: v1
kind: Pod
metadata: {name: mounts-run}
spec:
  terminationGracePeriodSeconds: 2
  volumes: [{name: run, hostPath: {path: /run}}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'test -S /host/caravel/cri/cri.sock; echo $?; sleep 1d']
    volumeMounts: [{name: run, mountPath: /host, readOnly: true}]
---
apiVersion: v1
kind: Pod
metadata: {name: post-start}
spec:
  terminationGracePeriodSeconds: 2
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'sleep 1d']
    lifecycle: {postStart: {exec: {command: [sleep, 1d]}}}
  - name: second
    image: busybox:1.36
    command: [sh, -c, 'sleep 1d']
---
apiVersion: v1
kind: Pod
metadata: {name: probe-without-command}
spec:
  terminationGracePeriodSeconds: 2
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'sleep 1d']
    livenessProbe: {exec: {command: [/absent]}, periodSeconds: 2, failureThreshold: 1, timeoutSeconds: 20}
---
apiVersion: v1
kind: Pod
metadata: {name: probe-without-port}
spec:
  terminationGracePeriodSeconds: 2
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'sleep 1d']
    livenessProbe: {httpGet: {port: absent}, periodSeconds: 2, failureThreshold: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: hung}
spec:
  terminationGracePeriodSeconds: 2
  restartPolicy: OnFailure
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'trap "exit 0" TERM; sleep 1d & wait']
    livenessProbe: {tcpSocket: {port: 1}, initialDelaySeconds: 3, periodSeconds: 2, failureThreshold: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: empty-spread-selector}
spec:
  terminationGracePeriodSeconds: 2
  topologySpreadConstraints:
  - {maxSkew: 1, minDomains: 2, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {}}
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'sleep 1d']
---
apiVersion: batch/v1
kind: Job
metadata: {name: success-policy}
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimitPerIndex: 0
  successPolicy: {rules: [{succeededIndexes: "0"}]}
  template:
    spec:
      terminationGracePeriodSeconds: 2
      restartPolicy: Never
      containers:
      - name: main
        image: busybox:1.36
        command: [sh, -c, '[ $JOB_COMPLETION_INDEX = 0 ] || sleep 1d']
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: plain}
spec: {storageClassName: plain, capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv/plain}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: plain}
spec: {storageClassName: plain, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: reserved}
spec:
  claimRef: {namespace: default, name: reserved}
  capacity: {storage: 1Mi}
  accessModes: [ReadWriteOnce]
  hostPath: {path: /srv/reserved}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: reserved}
spec: {storageClassName: "", accessModes: [ReadWriteMany], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: over-proc}
spec:
  terminationGracePeriodSeconds: 2
  restartPolicy: Never
  volumes: [{name: data, emptyDir: {}}]
  containers: [{name: main, image: 'busybox:1.36', command: [sleep, 1d], volumeMounts: [{name: data, mountPath: /proc/driver}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: empty-sub-path}
spec:
  terminationGracePeriodSeconds: 2
  volumes: [{name: data, emptyDir: {}}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, 1d]
    env: [{name: USER, value: ""}]
    volumeMounts: [{name: data, mountPath: /data, subPathExpr: homes/$(USER)}]
---
apiVersion: v1
kind: Pod
metadata: {name: memory-volume}
spec:
  terminationGracePeriodSeconds: 2
  volumes: [{name: data, emptyDir: {medium: Memory}}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sh, -c, 'stat -fc %b /data; sleep 1d']
    resources: {limits: {memory: 64Mi}}
    volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: traefik-https, annotations: {traefik.ingress.kubernetes.io/router.entrypoints: websecure}}
spec:
  rules: [{host: traefik.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: plain, port: {number: 80}}}}]}}]
