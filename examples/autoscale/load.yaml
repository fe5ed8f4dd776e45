# Four clients that request the page continuously. Delete this pod, and the autoscaler scales in.
apiVersion: v1
kind: Pod
metadata:
  name: load
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: wget
    image: busybox:1.36
    command:
    - sh
    - -c
    - |
      for client in 1 2 3 4; do
        while true; do wget -q -O /dev/null http://sums/cgi-bin/sum || sleep 1; done &
      done
      wait
