# Opens up to 50 connections a second to the Service of app.yaml. Delete this pod, and the autoscaler scales in after five minutes.
apiVersion: v1
kind: Pod
metadata:
  name: counting-load
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: wget
    image: busybox:1.36
    command:
    - sh
    - -c
    - |
      while true; do
        for request in $(seq 50); do wget -q -O /dev/null http://counting/; done &
        sleep 1
        wait
      done
