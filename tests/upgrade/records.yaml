# Pods for which a node has records (records.bash).
apiVersion: v1
kind: Pod
metadata: {name: pulled}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: tag, image: "registry.test/kept/tool:1"}
  - {name: digest, image: "registry.test/kept/tool@@DIGEST@"}
---
apiVersion: v1
kind: Pod
metadata: {name: finishes}
spec:
  restartPolicy: Never
  containers: [{name: pause, image: "pause:3.9"}]
---
apiVersion: v1
kind: Pod
metadata: {name: widget}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: pause, image: "pause:3.9", resources: {limits: {example.com/widget: 1}}}]
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: test.example.com}
spec: {attachRequired: false, volumeLifecycleModes: [Ephemeral]}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gadget}
spec: {}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gadget}
spec: {devices: {requests: [{name: it, exactly: {deviceClassName: gadget}}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: forgotten}
spec:
  resourceClaims: [{name: gadget, resourceClaimName: gadget}]
  volumes: [{name: inline, csi: {driver: test.example.com}}]
  containers:
  - {name: pause, image: "pause:3.9", volumeMounts: [{name: inline, mountPath: /inline}], resources: {claims: [{name: gadget}]}}
