# shellcheck shell=dash
# Runs in a client pod, on busybox. Each argument is `KIND NODE ADDRESS [NODE-ADDRESS]`, and each failure is a line of the report.
set -f
mtu=$(cat /sys/class/net/eth0/mtu)
report() { echo "$*" >> /tmp/report; }
get() { timeout 3 wget -q -O /dev/null "http://$1" 2> /dev/null; }
reaches() { get "$1" || get "$1"; }
fits() { # IP BYTES-OF-THE-PACKET
  case $1 in *:*) headers=48 ;; *) headers=28 ;; esac
  for _ in 1 2; do ping -c 1 -W 1 -s $(($2 - headers)) "$1" > /dev/null 2>&1 && return; done
}
pod() { # NODE ADDRESS NODE-IP
  ip=$(echo "${2%:*}" | tr -d '[]')
  if ! reaches "$2/small"; then
    if fits "$3" 100; then report pod "$1" "$ip"; else report node "$1" "$ip"; fi
  elif fits "$ip" 100 && ! fits "$ip" "$mtu"; then
    low=100 high=$mtu
    while [ $((high - low)) -gt 1 ]; do
      middle=$(((low + high) / 2))
      if fits "$ip" $middle; then low=$middle; else high=$middle; fi
    done
    report mtu "$1" "$low/$mtu"
  elif ! reaches "$2/large"; then
    report mtu "$1" "/$mtu"
  fi
}
check() {
  case $1 in
    pod) pod "$2" "$3" "$4" ;;
    dns) timeout 15 ping -c 1 -W 1 "$3" 2> /dev/null | grep -q '^PING' || report "$@" ;;
    *) reaches "$3/small" || reaches "$3/small" || report "$@" ;;
  esac
}
count=0
for target; do
  # shellcheck disable=SC2086 # the words of a target
  check $target &
  count=$((count + 1))
  [ $((count % 32)) != 0 ] || wait
done
wait
report "done"
# The API keeps 4 KiB of a message.
tail -c 4000 /tmp/report > /dev/termination-log
