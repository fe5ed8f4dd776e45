# shellcheck shell=bash
# Debian's GlusterFS on hosts of a lab: the volume `shared`, with a replica on each of them. Needs `lab` and $LAB.

gluster_on() { lab exec "$1" -- gluster --mode=script "${@:2}"; } # HOST ARGUMENTS...
gluster_wait() { # COMMAND...
  local end=$((SECONDS + 120)) out
  until out=$("$@" 2>&1); do
    ((SECONDS < end)) || { printf 'not in time: %s\n%s\n' "$*" "$out" >&2; return 1; }
    sleep 0.5
  done
}

# Also after a reboot. The hosts share the machine's files, so each gets its own state and logs.
gluster_start() { # HOST
  local own=$LAB/gluster/$1
  mkdir -p "$own"/{state,log,brick} /var/lib/glusterd /var/log/glusterfs
  printf '#!/bin/sh\necho gsyncd\n' > "$own/gsyncd"
  chmod +x "$own/gsyncd"
  # shellcheck disable=SC2016 # for the host's shell
  lab exec "$1" -- sh -ec '
    mount --bind "$1/state" /var/lib/glusterd
    mount --bind "$1/log" /var/log/glusterfs
    # glusterd would start Python dozens of times to configure geo-replication.
    for program in /usr/lib/*/glusterfs/gsyncd; do mount --bind "$1/gsyncd" "$program"; done
    glusterd' - "$own" < /dev/null
}

gluster_up() { # HOST...
  local host address addresses=() bricks=()
  for host; do
    gluster_start "$host"
    address=$(lab exec "$host" -- ip -4 -brief address show eth0 | awk '{ sub("/.*", "", $3); print $3 }')
    addresses+=("$address")
    bricks+=("$address:$LAB/gluster/$host/brick")
    gluster_wait gluster_on "$1" peer probe "$address"
  done
  (IFS=,; echo "${addresses[*]}") > "$LAB/gluster/servers"
  echo "$1" > "$LAB/gluster/first"
  gluster_wait gluster_on "$1" volume create shared replica $# "${bricks[@]}" force
  # The settings that docs/workloads/shared-volumes.md recommends.
  gluster_wait gluster_on "$1" volume set shared network.ping-timeout 5 \
    server.tcp-user-timeout 5 server.keepalive-time 2 server.keepalive-interval 1 server.keepalive-count 3
  gluster_wait gluster_on "$1" volume start shared
}

gluster_class() { # NAME [FIELDS]
  echo "---
{kind: StorageClass, apiVersion: storage.k8s.io/v1, metadata: {name: $1}, provisioner: caravel.io/shared-fs,
 parameters: {type: glusterfs, servers: '$(< "$LAB/gluster/servers")', path: shared}, ${2:-}}"
}

# Succeeds if every brick is connected and has nothing to heal. Otherwise it starts a heal.
gluster_healed() {
  local host
  host=$(< "$LAB/gluster/first")
  [[ $(gluster_on "$host" volume heal shared info | grep '^Number of entries' | sort -u) != 'Number of entries: 0' ]] || return 0
  gluster_on "$host" volume heal shared > /dev/null
  return 1
}
