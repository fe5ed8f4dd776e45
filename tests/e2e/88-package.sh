#!/usr/bin/env bash
# The package's maintainer scripts, against a systemctl that records its calls: an upgrade restarts the running daemons only.
# tags: own-lab
set -Eeuo pipefail
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
scripts=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../deploy/package")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cat > "$work/systemctl" << END
#!/bin/sh
if [ "\$1" = is-active ]; then [ "\$3" = caravel-node.service ]; else echo "\$*" >> $work/calls; fi
END
chmod +x "$work/systemctl"
calls() { # SCRIPT ARGUMENTS...
  : > "$work/calls"
  unshare --mount sh -c 'mount -t tmpfs none /run && mkdir -p /run/systemd/system && exec "$@"' - \
    env PATH="$work" "$scripts/$1" "${@:2}" > /dev/null
  paste -sd, "$work/calls"
}
[[ $(calls postinst configure '') == daemon-reload ]]
[[ $(calls postinst configure 0.2.0) == 'daemon-reload,restart caravel-node.service' ]]
[[ $(calls prerm upgrade 0.3.0) == '' ]]
[[ $(calls prerm remove) == 'disable --now '* ]]
[[ $(calls postrm remove) == daemon-reload ]]
echo 'ok   a package upgrade restarts the running daemons, and a removal stops them'
