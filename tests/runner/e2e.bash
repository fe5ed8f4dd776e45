# shellcheck shell=bash
# The jobs that run the scripts of tests/e2e, and their labs. CONTRIBUTING.md describes the scripts' headers.
# shellcheck disable=SC2154 # tests/run-all sets $scripts

lab_up() { # NODES: a new lab, with its images unpacked
  # On a slow machine, three labs of three nodes unpack for minutes beside the compiler.
  local node archive image end=$((SECONDS + 600))
  export LAB=$TMPDIR/lab
  "$CARAVEL" lab up --isolated --dir "$LAB" --servers 1 --nodes "$1" --images "$IMAGES" 2> "$TMPDIR/up.log" || { cat "$TMPDIR/up.log"; return 1; }
  eval "$("$CARAVEL" lab env --dir "$LAB")"
  for node in $(seq -f node-%g "$1"); do
    for archive in "$IMAGES"/*.tar; do
      image=$(tar -xOf "$archive" manifest.json | grep -oP '"RepoTags": *\[ *"\K[^"]+' | head -n 1)
      until [[ $("$CARAVEL" lab exec --dir "$LAB" "$node" -- "$CARAVEL" image list) == *"$image"* ]]; do
        ((SECONDS < end)) || { echo "$node has not imported $archive"; return 1; }
        sleep 0.5
      done
    done
  done
}

header() { sed -n "s/^# $2: *//p" "$1"; } # SCRIPT FIELD
lacks_root() { ((EUID != 0)) && echo 'skipped: needs root'; }
choose_images() { # SCRIPT
  mkdir -p "$TMPDIR/images" && ln -sfr "$IMAGES"/*.tar "$TMPDIR/images" && IMAGES=$TMPDIR/images || return
  # Unpacking images is most of what a lab costs.
  grep -q redis "$1" || rm -f "$IMAGES/redis.tar"
  [[ $(header "$1" tags) != *fresh-lab* ]] || grep -q nginx "$1" || rm -f "$IMAGES/nginx.tar"
}
run_script() { timeout --foreground --kill-after=30 900 bash "$1"; }

e2e() { # SCRIPT
  if lacks_root; then return 77; fi
  choose_images "$1" || return
  [[ $(header "$1" tags) == *own-lab* ]] || lab_up 2 || return
  run_script "$1"
}

# What a script could leave behind outside its namespaces.
lab_state() {
  local kinds=namespaces,nodes,crds,apiservices,clusterroles,clusterrolebindings,persistentvolumes,storageclasses,ingressclasses
  kinds+=,runtimeclasses,priorityclasses,mutatingwebhookconfigurations,validatingwebhookconfigurations,validatingadmissionpolicies
  kubectl get "$kinds" --request-timeout=30s --output \
    'jsonpath={range .items[*]}{.kind} {.metadata.name} {.metadata.labels} {.spec.taints} {.status.capacity} {.status.conditions[?(@.type=="Ready")].status}{"\n"}{end}' &&
    cat "$LAB"/hosts/*/etc/config.yaml
}
remove_namespaces() {
  local namespace
  for namespace in $(kubectl get namespaces --request-timeout=30s --output name | grep -o 'e2e-.*'); do
    kubectl delete namespace "$namespace" --ignore-not-found --wait=false
    kubectl delete pods --namespace "$namespace" --all --now --wait=false
    timeout 30 kubectl wait --for=delete "namespace/$namespace"
  done
}
# A lab serves one script at a time, and a next one only if that script passed and left it as it was.
e2e_in_shared_lab() { # SCRIPT
  if lacks_root; then return 77; fi
  choose_images "$1" || return
  if [[ -e $TMPDIR/earlier ]]; then
    export LAB=$TMPDIR/lab
    eval "$("$CARAVEL" lab env --dir "$LAB")"
    rm -rf "$KUBECACHEDIR/discovery"
    echo "this lab ran before: $(xargs < "$TMPDIR/earlier")"
  else
    lab_up 2 && lab_state > "$TMPDIR/state" || return
  fi
  run_script "$1" || return
  basename "$1" .sh >> "$TMPDIR/earlier"
  # A deleted namespace is emptied only after five seconds.
  touch "$TMPDIR/waiting"
  remove_namespaces > /dev/null 2>&1
  if lab_state | diff "$TMPDIR/state" -; then touch "$TMPDIR/reusable"; else echo 'the lab has changed, and is not used again'; fi
}

selected_scripts() { # prints those that ONLY names
  local patterns pattern script found
  read -ra patterns <<< "$ONLY"
  for pattern in "${patterns[@]}"; do
    found=0
    for script in tests/e2e/*/*.sh; do
      # shellcheck disable=SC2053 # a glob
      if [[ ${script%.sh}/ == tests/e2e*/$pattern/* ]]; then echo "$script" && found=1; fi
    done
    ((found)) || { echo "ONLY: no folder or script in tests/e2e matches '$pattern'" >&2; return 1; }
  done
}

add_script() { # SCRIPT SECONDS TITLE [COMMAND-PREFIX]
  local class
  class=$(header "$1" tags | grep -owE 'sensitive|heavy|wide')
  if [[ -z $(header "$1" tags) ]]; then
    add_job shared "${2:-10}" "$3" "${@:4}" e2e_in_shared_lab "$1"
  else
    add_job "${class:-normal}" "${2:-20}" "$3" "${@:4}" e2e "$1"
  fi
}
main_path_of() { export MAIN_PATH_ONLY=1 && "$@"; } # COMMAND...

# Adds the short scripts, and the main paths of the long ones unless those will run whole.
add_short_scripts() {
  local script seconds
  for script in $scripts; do
    seconds=$(header "$script" seconds)
    if [[ -z $(header "$script" long) ]]; then
      add_script "$script" "$seconds" "${script#tests/}"
    elif [[ $seconds ]] && ! wanted long; then
      add_script "$script" "$seconds" "${script#tests/}, its main path" main_path_of
    fi
  done
}

add_long_scripts() { # SUBJECT: `data` for the scripts on upgrades and stored data, or empty for the others
  local script seconds subject
  for script in $scripts; do
    read -r seconds subject <<< "$(header "$script" long)"
    if [[ $seconds && $subject == "$1" ]]; then add_script "$script" "$seconds" "${script#tests/}"; fi
  done
}
