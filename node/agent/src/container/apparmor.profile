# For `appArmorProfile: {type: RuntimeDefault}`. It forbids what containerd's default does: mounting, changing the kernel through
# /proc and /sys, and tracing or signalling processes under other profiles.
profile caravel-default flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  unix,
  umount,
  deny mount,

  signal (receive),
  signal (send) peer=caravel-default,
  ptrace (readby, tracedby),
  ptrace (read, trace) peer=caravel-default,

  # /proc: only the directories of processes, and the sysctls of shared memory, stay writable.
  deny /proc/{kcore,kmem,mem,sysrq-trigger} rwklx,
  deny /proc/* w,
  deny /proc/[^0-9st]*/** w,
  deny /proc/{scsi,sysvipc,tty}/** w,
  deny /proc/sys/[^k]** w,
  deny /proc/sys/kernel/{[^s]**,s[^h]**,sh[^m]**} w,

  # /sys: only cgroups stay writable.
  deny /sys/{[^f]**,f[^s]**} wklx,
  deny /sys/fs/{[^c]**,c[^g]**} wklx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwklx,
}
