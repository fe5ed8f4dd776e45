# What a node keeps for later releases: an image, a running pod's directories and logs, and the data of its volumes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: words}
data: {word: configured}
---
apiVersion: v1
kind: Pod
metadata: {name: keeper}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: pause
    image: pause:3.9
    volumeMounts: [{name: data, mountPath: /data}, {name: scratch, mountPath: /scratch}, {name: words, mountPath: /words}]
  volumes:
  - {name: data, persistentVolumeClaim: {claimName: data}}
  - {name: scratch, emptyDir: {}}
  - {name: words, configMap: {name: words}}
---
apiVersion: v1
kind: Pod
metadata: {name: once}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers: [{name: pause, image: "pause:3.9"}]
