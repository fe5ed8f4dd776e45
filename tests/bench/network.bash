# shellcheck shell=bash
# shellcheck disable=SC2154 # `run` has the variables
# The rows of Ingress, pod traffic and Services. Part of `run`.

on_host() { "$program" lab exec --dir "$lab" "$1" -- "${@:2}"; }
daemon_on() { on_host "$1" setsid -f "${@:2}" > /dev/null 2>&1; } # it ends with the lab
network_lab() { # OPTION...
  "$program" lab down --dir "$lab" > /dev/null 2>&1
  "$program" lab up --isolated --dir "$lab" --images "$IMAGES" "$@" > "$work/up.log" 2>&1 || { tail "$work/up.log"; return 1; }
  eval "$("$program" lab env --dir "$lab")"
  until kubectl get serviceaccount default > /dev/null 2>&1; do sleep 0.2; done
}
node_ip() { kubectl get node "$1" -o jsonpath='{.status.addresses[0].address}'; }
api_socket() { # at $work/api, which the lab's hosts see too
  rm -f "$work/api"
  kubectl proxy --unix-socket "$work/api" > /dev/null &
  children+=($!)
  until [[ -S $work/api ]]; do sleep 0.1; done
}

bench_ingress() {
  local pod node name proxies=(ours:80 nginx:8001 ours-tls:443 nginx-tls:8443)
  local -A urls
  section 'Ingress: 64 connections over HTTP/1.1 to one nginx pod; client, proxy and pod share the cores'
  network_lab --nodes 1 || return
  # By proxying /upload to itself, the pod reads the whole body before it responds.
  echo 'server { access_log off; keepalive_requests 1000000; client_max_body_size 0; location / { return 200 ok; }
    location /upload { proxy_pass http://127.0.0.1/; proxy_pass_request_body off; proxy_set_header Content-Length ""; } }' > "$work/web.conf"
  kubectl create configmap web --from-file="$work/web.conf" > /dev/null
  kubectl run web --image=nginx:1.23 --port=80 --expose --override-type=strategic --overrides='{"spec": {"volumes": [{"name": "c", "configMap": {"name": "web"}}],
    "containers": [{"name": "web", "resources": {"requests": {"cpu": "1"}}, "volumeMounts": [{"name": "c", "mountPath": "/etc/nginx/conf.d"}]}]}}' > /dev/null
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=web -keyout "$work/tls.key" -out "$work/tls.crt" 2> /dev/null
  kubectl create secret tls web --cert="$work/tls.crt" --key="$work/tls.key" > /dev/null
  kubectl create ingress web --rule='/*=web:80,tls=web' --annotation=ingress.caravel.io/ssl-redirect=false > /dev/null
  kubectl wait --for=condition=Ready pod/web --timeout=60s > /dev/null
  pod=$(kubectl get pod web -o jsonpath='{.status.podIP}') node=$(node_ip node-1)
  cat > "$work/proxy.conf" << END
user root; worker_processes $(nproc); pid $work/proxy.pid; worker_rlimit_nofile 16384; events { worker_connections 16384; }
http { access_log off; keepalive_requests 1000000; upstream pod { server $pod; keepalive 128; keepalive_requests 1000000; }
  client_max_body_size 0; client_body_temp_path $work/bodies; proxy_temp_path $work/responses;
  fastcgi_temp_path $work/fastcgi; uwsgi_temp_path $work/uwsgi; scgi_temp_path $work/scgi;
  server { listen 8001 reuseport; listen 8443 ssl http2 reuseport; ssl_protocols TLSv1.3; ssl_certificate $work/tls.crt; ssl_certificate_key $work/tls.key;
    location / { proxy_pass http://pod; proxy_http_version 1.1; proxy_set_header Connection "";
    proxy_set_header Host \$host; proxy_set_header X-Forwarded-For \$remote_addr; proxy_set_header X-Real-IP \$remote_addr;
    proxy_set_header X-Forwarded-Host \$host; proxy_set_header X-Forwarded-Proto \$scheme; proxy_set_header X-Forwarded-Port \$server_port; } } }
END
  echo "http: {routers: {r: {rule: 'PathPrefix(\`/\`)', service: s}}, services: {s: {loadBalancer: {servers: [{url: 'http://$pod'}]}}}}" > "$work/traefik-routes.yaml"
  daemon_on node-1 nginx -e /dev/null -c "$work/proxy.conf"
  touch "$work/proxy-Traefik"
  if peer_program TRAEFIK traefik; then
    proxies+=(Traefik:8002)
    daemon_on node-1 "$TRAEFIK" --entrypoints.web.address=:8002 --providers.file.filename="$work/traefik-routes.yaml" --global.checknewversion=false
  fi
  for name in "${proxies[@]}"; do
    urls[$name]=http://$node:${name#*:}/
    [[ $name != *-tls:* ]] || urls[$name]=https://$node:${name#*:}/
    on_host server-1 curl -fsSk --noproxy '*' --retry 20 --retry-all-errors --retry-delay 1 -o /dev/null "${urls[$name]}" 2> /dev/null || return
  done
  equal_cpu_weight nginx && equal_cpu_weight Traefik || return
  equal_ciphers "$node:443" "$node:8443"
  idle_connections ours "$node" 80
  idle_connections nginx "$node" 8001
  for _ in $(rounds); do
    for name in "${proxies[@]}"; do proxy_load "${name%%[-:]*}" "${urls[$name]}" "$work/proxy-${name%:*}" || return; done
  done
  "$program" lab delay --dir "$lab" server-1 node-1 50ms || return
  for _ in $(rounds); do
    distant_upload ours "$node:443"
    distant_upload nginx "$node:8443"
  done
  "$program" lab heal --dir "$lab"
  beside 'requests per s' "$work/proxy-ours" "$work/proxy-nginx" per_s '' nginx '>= 1.0 x'
  beside '' "$work/proxy-ours" "$work/proxy-Traefik" per_s '' Traefik '>= 2.0 x'
  beside 'p99, ms' "$work/proxy-ours" "$work/proxy-nginx" p99_ms '' nginx '>= 1.0 x'
  beside '' "$work/proxy-ours" "$work/proxy-Traefik" p99_ms '' Traefik -
  beside "the proxy's CPU time per request, µs" "$work/proxy-ours" "$work/proxy-nginx" cpu_us '' nginx -
  beside 'with TLS, requests per s' "$work/proxy-ours-tls" "$work/proxy-nginx-tls" per_s '' nginx '>= 1.0 x'
  beside 'with TLS, p99, ms' "$work/proxy-ours-tls" "$work/proxy-nginx-tls" p99_ms '' nginx '>= 1.0 x'
  beside 'with TLS, CPU time per request, µs' "$work/proxy-ours-tls" "$work/proxy-nginx-tls" cpu_us '' nginx -
  beside 'an HTTP/2 upload of 48 MiB at 50 ms, MB/s' "$work/upload-ours" "$work/upload-nginx" per_s '' nginx '>= 1.0 x'
  beside 'memory with 10,000 idle connections, MiB' "$work/idle-ours" "$work/idle-nginx" mib '' nginx -
  beside '  its growth for each, KiB' "$work/idle-ours" "$work/idle-nginx" each_kib '' nginx -
  kubectl delete ingress web > /dev/null
  api_socket
  on_host node-1 python3 "$top/tests/bench/route_change.py" "$work/api" "$node" "$pod" "$work" 10000 > "$work/routes" || return
  head -n 1 "$work/routes" > "$work/routes-ours"
  tail -n 1 "$work/routes" > "$work/routes-nginx"
  beside 'one route changes among 10,000, ms' "$work/routes-ours" "$work/routes-nginx" change_ms '' 'nginx reload' '<= 20 ms'
  beside 'requests dropped meanwhile' "$work/routes-ours" "$work/routes-nginx" dropped '' 'nginx reload' 0
}

bench_traffic() {
  local n pod
  section 'Pod to pod: one TCP stream, beside the same between their nodes'
  network_lab --nodes 3 --segments 2 || return
  for n in 1 2 3; do
    kubectl run "on-$n" --image=busybox:1.36 --overrides="{\"spec\": {\"nodeName\": \"node-$n\"}}" -- sleep "360$n" > /dev/null
  done
  kubectl wait --for=condition=Ready pod --all --timeout=60s > /dev/null
  netns() { echo "--net=/proc/$(pgrep -nfx "sleep 360$1")/ns/net"; }
  stream() { # FILE ADDRESS [COMMAND THAT ENTERS THE POD...]
    on_host node-1 "${@:3}" iperf3 -c "$2" -t 3 -f g | awk '/receiver/ { print "{\"gbit\":" $7 "}" }' >> "$work/$1"
  }
  for n in 2 3; do
    daemon_on "node-$n" iperf3 -s
    daemon_on "node-$n" nsenter "$(netns $n)" iperf3 -s
  done
  sleep 1
  for _ in $(rounds); do
    for n in 2 3; do
      stream "link-$n" "$(node_ip "node-$n")"
      stream "pods-$n" "$(kubectl get pod "on-$n" -o jsonpath='{.status.podIP}')" nsenter "$(netns 1)"
    done
  done
  beside 'routed, Gbit/s' "$work/pods-3" "$work/link-3" gbit '' link '>= 0.9 x'
  beside 'VXLAN, Gbit/s' "$work/pods-2" "$work/link-2" gbit '' link -

  kubectl annotate servicecidr kubernetes network.caravel.io/pod-encryption=wireguard > /dev/null
  # The peer carries the same pods' traffic, on a second address of each.
  for n in 1 3; do (umask 077 && wg genkey > "$work/key-$n"); done
  for n in 1 3; do
    daemon_on "node-$n" wireguard-go -f wg0
    on_host "node-$n" bash -ec "until wg set wg0 listen-port 51000 private-key $work/key-$n 2> /dev/null; do sleep 0.1; done
      wg set wg0 peer $(wg pubkey < "$work/key-$((4 - n))") endpoint $(node_ip "node-$((4 - n))"):51000 allowed-ips 10.99.$((4 - n)).0/24
      ip link set wg0 mtu 1400 up; ip route add 10.99.$((4 - n)).0/24 dev wg0
      nsenter $(netns $n) ip address add 10.99.$n.2/32 dev eth0; ip route add 10.99.$n.2 dev caravel0" || return
  done
  pod=$(kubectl get pod on-3 -o jsonpath='{.status.podIP}')
  timeout 60 sh -c "until kubectl get --raw /api/v1/nodes/node-1/proxy/debug/wireguard 2> /dev/null | grep -v null > /dev/null; do sleep 1; done" || return
  sleep 3
  for _ in $(rounds); do
    stream encrypted "$pod" nsenter "$(netns 1)"
    on_host node-1 nsenter "$(netns 1)" iperf3 -c 10.99.3.2 -B 10.99.1.2 -t 3 -f g | awk '/receiver/ { print "{\"gbit\":" $7 "}" }' >> "$work/wireguard-go"
  done
  beside 'encrypted, Gbit/s' "$work/encrypted" "$work/wireguard-go" gbit '' wireguard-go '>= 1.0 x'
}

bench_services() {
  section 'Services of 10 endpoints: 10,000 beside 100'
  network_lab --nodes 1 || return
  api_socket
  on_host node-1 python3 "$top/tests/bench/services.py" "$work/api" "$(node_ip node-1)" 100 10000 > "$work/services" || return
  head -n 1 "$work/services" > "$work/services-few"
  tail -n 1 "$work/services" > "$work/services-many"
  beside 'a changed endpoint is in the kernel, ms' "$work/services-many" "$work/services-few" change_ms '' 'with 100' '<= 50 ms'
  beside 'a new connection, µs' "$work/services-many" "$work/services-few" connect_us '' 'with 100' '1.0 x'
  row 'the node daemon with 10,000, resident MiB' "$(resident "$(lab_processes node)")" - - -
}
