# Runs in a container (busybox ash) and prints what it was given, one fact a line. Nothing printed depends on the machine.
exec 9>&1
grep -E '^(Umask|Uid|Gid|Groups|SigBlk|CapInh|CapPrm|CapEff|CapBnd|CapAmb|NoNewPrivs|Seccomp):' /proc/$$/status | tr -s '\t ' ' ' | sed 's/ $//'
echo "oom_score_adj: $(cat /proc/self/oom_score_adj)"
echo "cwd: $(pwd)"
echo "env: $(tr '\0' '\n' < /proc/$$/environ | grep -v ^KUBERNETES_ | sed 's/^\(HOSTNAME\|PATH\)=.*/\1/' | sort | xargs)"
echo "stdout: $(stat -L -c '%F %u %a' /proc/$$/fd/9)"
echo "stderr: $(stat -L -c '%F %u %a' /dev/stderr)"
echo "descriptors: $(sh -c 'exec ls /proc/self/fd' 9>&- | xargs)"
echo "root: $(stat -c '%u:%g %a' /)"
echo "dev: $(ls /dev | grep -vxE 'core|termination-log' | xargs)"
for path in /dev/null /dev/zero /dev/full /dev/tty /dev/random /dev/urandom /dev/ptmx /dev/shm /dev/mqueue; do
  echo "$path: $(stat -L -c '%u:%g %a %t,%T' $path)"
done
for path in /proc /proc/sys /proc/bus /dev /dev/pts /dev/mqueue /dev/shm /sys /sys/firmware /etc/hostname /etc/resolv.conf; do
  flags=$(awk -v path=$path '$5 == path { flags = $6 } END { print flags }' /proc/self/mountinfo)
  case $path in /etc/*) flags=${flags%%,*} ;; esac
  echo "mount $path: $(echo "$flags" | tr , '\n' | grep -v atime | xargs)"
done
echo "cgroups: $(awk '/ - cgroup/ { print substr($6, 1, 2) }' /proc/self/mountinfo | sort -u | xargs)"
echo "shm: $(df -k /dev/shm | awk 'END { print $2 }')"
echo "masked: $(stat -c %t,%T /proc/keys /proc/timer_list | xargs)"
for name in ip_unprivileged_port_start ping_group_range; do echo "$name: $(xargs < /proc/sys/net/ipv4/$name)"; done
for limit in c n u; do echo "ulimit -$limit: $([ "$(ulimit -S -$limit)" = "$(ulimit -H -$limit)" ] && echo hard || echo lower)"; done
echo "unshare: $(unshare -U true 2> /dev/null && echo allowed || echo refused)"
