# shellcheck shell=bash
# Debian's CephFS on a host of a lab, with one monitor, one OSD in memory and one MDS. Its daemons exit with the lab.

# Puts Ceph's programs on PATH, whether they are installed or only unpacked. Call it before the lab starts, whose nodes need ceph-fuse.
ceph_programs() { # DIRECTORY
  local root name libraries
  root=$(readlink -f "$(command -v ceph)") || return
  root=${root%/usr/bin/ceph}
  libraries=/usr/lib/$(uname -m)-linux-gnu
  for name in ceph ceph-{authtool,mon,osd,mds,fuse} monmaptool; do
    [[ -x $root/usr/bin/$name ]] || return
    cat > "$1/$name" << END
#!/bin/sh
export LD_LIBRARY_PATH='$root$libraries:$root$libraries/ceph:$root${libraries#/usr}:$root/usr/lib'
export PYTHONPATH='$root/usr/lib/python3/dist-packages' PYTHONDONTWRITEBYTECODE=1
exec '$root/usr/bin/$name' "\$@"
END
    chmod +x "$1/$name"
  done
  PATH=$1:$PATH ceph_plugins=$root$libraries
}

ceph_run() { lab exec "$ceph_host" -- env "CEPH_CONF=$LAB/ceph/ceph.conf" timeout 120 "$@" < /dev/null; } # PROGRAM ARGUMENTS...

# Creates the file system `cephfs`, and sets $ceph_monitor.
ceph_up() { # HOST
  local top=$LAB/ceph address name fsid
  ceph_host=$1
  address=$(lab exec "$1" -- ip -4 -brief address show eth0 | awk '{ sub("/.*", "", $3); print $3 }')
  ceph_monitor=$address:3300
  fsid=$(< /proc/sys/kernel/random/uuid)
  mkdir -p "$top"/{mon,osd,mds}
  cat > "$top/ceph.conf" << END
[global]
fsid = $fsid
mon_host = v2:$ceph_monitor
public_addr = $address
cluster_addr = $address
keyring = $top/keyring
run_dir = $top
crash_dir = $top
log_file = $top/\$name.log
mon_cluster_log_to_file = false
mon_data = $top/mon
mon_data_avail_crit = 0
mds_data = $top/mds
osd_data = $top/osd
osd_objectstore = memstore
osd_pool_default_size = 1
plugin_dir = $ceph_plugins/ceph
erasure_code_dir = $ceph_plugins/ceph/erasure-code
osd_class_dir = $ceph_plugins/rados-classes
END
  ceph-authtool --create-keyring "$top/keyring"
  for name in mon. client.admin osd.0 mds.a; do
    ceph-authtool "$top/keyring" --gen-key --name $name --cap mon 'allow *' --cap osd 'allow *' --cap mds 'allow *'
  done
  monmaptool --create --fsid "$fsid" --addv a "[v2:$ceph_monitor]" "$top/monmap"
  ceph_run ceph-mon --id a --mkfs --monmap "$top/monmap"
  ceph_run ceph-mon --id a --public-addr "v2:$ceph_monitor"
  ceph_run ceph osd create
  ceph_run ceph-osd --id 0 --mkfs
  ceph_run ceph-osd --id 0
  ceph_run ceph-mds --id a
  for name in metadata data; do ceph_run ceph osd pool create $name 1; done
  ceph_run ceph fs new cephfs metadata data
  eventually 120 shows up:active ceph_run ceph mds stat
}
