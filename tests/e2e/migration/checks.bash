# shellcheck shell=bash
# The workloads and checks that the migrations from k3s and from kubeadm share.
# shellcheck disable=SC2154 # machines.bash sets $here, and own-lab.bash $work

# The StatefulSet `db` appends consecutive numbers to a file. Each process counts for itself, so two at once would repeat a number.
database() { # HOST DIRECTORY [ANOTHER-CONTAINER]
  inside "$1" install -d -m 777 "$2" "$2/still"
  # shellcheck disable=SC2016
  inside "$1" sh -ec 'cd "$0/still"; mkdir -m 2750 private; seq 9999 > private/file; ln private/file hard; ln -s missing soft; mkfifo pipe
    install -m 4711 -o 7 -g 8 /dev/null setuid; chown -h 1234:5678 private private/file soft; chmod 600 hard' "$2"
  kubectl apply -f - > /dev/null << END
apiVersion: v1
kind: PersistentVolume
metadata: {name: data, annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path}}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  storageClassName: local-path
  local: {path: $2}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [$1]}]}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
      - name: db
        image: busybox:1.36
        volumeMounts: [{name: data, mountPath: /data}]
        command:
        - sh
        - -c
        - |
          trap 'sleep 3; echo stop >> /data/runs; exit' TERM
          echo start >> /data/runs
          touch /data/rows
          row=\$(wc -l < /data/rows)
          while true; do row=\$((row + 1)); echo \$row >> /data/rows; sleep 1; done
      ${3:+- $3}
END
  eventually 180 inside "$1" test -s "$2/rows"
}
has_run() { # HOST DIRECTORY RUNS: the database has started and stopped like this, is writing, and has never had two writers
  local rows
  eventually 120 gives "$3" inside "$1" xargs --arg-file "$2/runs"
  rows=$(inside "$1" cat "$2/rows")
  is "$rows" "$(seq "$(wc -l <<< "$rows")")"
  eventually 30 differs "$rows" inside "$1" cat "$2/rows"
}
# Prints each file below the current directory with its type, owner, mode, links, inode, time and checksum.
list_files='find . -printf "%p %y %U:%G %m %n %l %i %T@\n" | sort && find . -type f -exec sha256sum {} + | sort'
still_files() { inside "$1" sh -c "cd $2/still && $list_files"; } # HOST DIRECTORY

save_objects() { # FILE: every object of every kind that can be listed, except for those that are computed or expire
  local kinds
  kinds=$(kubectl api-resources --verbs list --output name | grep -vE '^(componentstatuses|events)|metrics\.k8s\.io$' | paste -sd ,)
  kubectl get "$kinds" --all-namespaces --show-managed-fields --output json > "$1" 2> "$work/warnings" || die "$(< "$work/warnings")"
}
are_objects_kept() { # FILE move|revert: they differ only as differences.txt allows
  eventually 60 compare_objects "$@"
  cat "$work/compared"
}
compare_objects() { save_objects "$work/now.json" && python3 -B "$here/compare.py" "$2" "$1" "$work/now.json" > "$work/compared"; }

logged() { "${@:2}" &> "$work/$1.log" || die "$(< "$work/$1.log")"; } # NAME COMMAND...
was_killed_in_each_step() { # NAME-OF-LOG STEPS
  local log=$work/$1.log
  is "$(sed -n 's/^killed after: //p' "$log" | sort -u)" "$(sed -n 's|^\[[0-9]*/[0-9]*\] ||p' "$log" | sort -u)" "$(< "$log")"
  grep -q "^\[$2/$2\] " "$log"
}

# The kubeconfig's certificate, a bound token and the token of a Secret work until the rotation of the CA is finished.
save_tokens() {
  kubectl apply -f - > /dev/null << 'END'
{apiVersion: v1, kind: Secret, type: kubernetes.io/service-account-token, metadata: {name: lasting, annotations: {kubernetes.io/service-account.name: default}}}
END
  eventually 60 differs '' kubectl get secret lasting --output 'jsonpath={.data.token}'
  tokens=("$(kubectl create token default --duration 2h)" "$(kubectl get secret lasting --output 'go-template={{.data.token | base64decode}}')")
  old_kubeconfig=$KUBECONFIG
}
old_credentials_get() { # HTTP-STATUS
  local part token url
  for part in certificate-authority client-certificate client-key; do
    kubectl --kubeconfig "$old_kubeconfig" config view --raw --output "jsonpath={..$part-data}" | base64 -d > "$work/$part"
  done
  url=$(kubectl --kubeconfig "$old_kubeconfig" config view --output 'jsonpath={..server}')
  local request=(curl -sS --noproxy '*' --max-time 30 --output /dev/null --write-out '%{http_code}' --cacert "$work/certificate-authority" "$url/apis")
  gives "$1" "${request[@]}" --cert "$work/client-certificate" --key "$work/client-key" || return
  for token in "${tokens[@]}"; do gives "$1" "${request[@]}" --oauth2-bearer "$token" || return; done
}
rotation_ends_old_credentials() {
  local rotate=(inside server-1 env KUBECONFIG=/etc/caravel/kubeconfig.yaml caravel certificate rotate-ca)
  old_credentials_get 200
  logged rotation "${rotate[@]}"
  old_credentials_get 200
  eventually 180 "${rotate[@]}" --finish
  eventually 60 old_credentials_get 401
  export KUBECONFIG=$LAB/new.yaml
  inside server-1 cat /etc/caravel/kubeconfig.yaml | sed "s|server: .*|server: https://$(address server-1):6443|" > "$KUBECONFIG"
}
