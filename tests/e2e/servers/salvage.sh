#!/usr/bin/env bash
# The only server's journal is damaged near its end. The server refuses to start, and a salvage keeps the earlier writes.
# long: 15 data
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
source "$(dirname "${BASH_SOURCE[0]}")/../support/own-lab.bash"
own_lab --servers 1 --nodes 1
salvage() { lab exec server-1 -- "$CARAVEL" datastore salvage; }
create() { kubectl create configmap "$@" --output 'jsonpath={.metadata.resourceVersion}'; }

lab stop node-1
create kept > /dev/null
# This is the largest entry of the log.
create damaged --from-literal "a=$(printf '%060000d' 0)" > /dev/null
lost=$(create lost)
shows 'a server runs on' salvage
lab kill server-1
python3 - "$LAB/hosts/server-1/lib/server/db/sled/journal-0" << 'END'
import struct, sys
with open(sys.argv[1], "r+b") as journal:
    data, at = journal.read(), 0
    while length := struct.unpack_from(">I", data, at + 8)[0]:
        if length > 60000:
            last_large = at
        at += 20 + length
    journal.seek(last_large + 100)
    journal.write(b"damaged!")
END
lab start server-1
eventually 30 grep -q 'caravel datastore salvage' "$LAB/logs/server-1.log"
eventually 30 sh -c "'$CARAVEL' lab status --dir '$LAB' | grep -E '^server-1 +server +[^ ]+ +no '"
report=$(salvage)
echo "$report"
has "$report" 'the old datastore is now'
has "$(salvage)" 'not damaged'
lab start server-1
eventually 60 kubectl get configmap kept
# The objects may have been written before the kill.
for name in damaged lost; do
  kubectl get configmap $name > /dev/null 2>&1 || has "$report" 'lost log entries: '
done
kubectl get configmap lost > /dev/null 2>&1 || has "$report" 'lost a write to /registry/core/configmaps/default/lost'
(($(create after) > lost)) || die 'a revision was used twice'
ok 'a salvage keeps the readable writes, names the lost ones, and reuses no revision'
