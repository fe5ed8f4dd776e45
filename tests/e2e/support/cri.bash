# shellcheck shell=bash
# A small CRI client, on a host of the lab.
CRI_CLIENT=(/var/lib/caravel-tests/grpc/bin/python "$(realpath "$(dirname "${BASH_SOURCE[0]}")")/cri_client.py")
[[ -x ${CRI_CLIENT[0]} ]] || die "no ${CRI_CLIENT[0]}: run deploy/setup/install-packages test"
cri_on() { lab exec "$1" -- "${CRI_CLIENT[@]}" "${@:2}"; } # NODE COMMAND ARGUMENT...
