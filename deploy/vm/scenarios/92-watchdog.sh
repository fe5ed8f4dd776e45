#!/bin/bash
# The kernel's softdog is armed only while a fenced pod exists, and resets the machine when nothing else can stop that pod.
# shellcheck source=deploy/vm/lib.bash
source /opt/vm/lib.bash
state() { is "$(< /sys/class/watchdog/watchdog0/state)" "$1"; }
modprobe softdog

if [[ ! $REBOOTED ]]; then
  printf 'CARAVEL_FENCING_%s\n' WATCHDOG=/dev/watchdog0 LEASE=2m MARGIN=20s >> /etc/default/caravel
  systemctl restart caravel
  cluster_ready
  state inactive
  kubectl run fenced --image=busybox:1.36 --annotations=caravel.io/fencing=lease -- sleep 3600
  ready fenced
  state active
  is "$(< /sys/class/watchdog/watchdog0/timeout)" 20
  sleep 30
  say "the watchdog is fed; freezing the daemon and both enforcers"
  touch /var/lib/vm-reset-expected
  sync
  kill -STOP "$(daemon)"
  echo 1 > /sys/fs/cgroup/caravel/fencing/cgroup.freeze
  sleep 60
  say "the machine was not reset"
  echo 0 > /sys/fs/cgroup/caravel/fencing/cgroup.freeze
  kill -CONT "$(daemon)"
  exit 1
fi

rm /var/lib/vm-reset-expected
until_ok 240 kubectl exec fenced -- true
state active
kubectl delete pod fenced --now
until_ok 120 state inactive
sed -i /CARAVEL_FENCING_/d /etc/default/caravel
systemctl restart caravel
cluster_ready
