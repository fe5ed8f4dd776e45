# Pulls from the lab's registry, which asks for a login on port 5001
pull-docker: {c: &pulled {image: "127.0.0.1:5000/twin:docker", imagePullPolicy: Always, command: [look, /layers]}}
pull-oci: {c: {<<: *pulled, image: "127.0.0.1:5000/twin:oci"}}
pull-zstd: {c: {<<: *pulled, image: "127.0.0.1:5000/twin:zstd"}}
pull-digest: {c: {<<: *pulled, image: "127.0.0.1:5000/twin:ignored@%DIGEST%"}}
pull-missing-tag: {c: {<<: *pulled, image: "127.0.0.1:5000/twin:absent"}, steps: *not-pulled}
pull-missing-secret: {spec: {imagePullSecrets: [{name: absent}]}, c: *pulled}
pull-login:
  before: k create secret docker-registry right --docker-server=127.0.0.1:5001 --docker-username=reader --docker-password=secret
  spec: {imagePullSecrets: [{name: right}]}
  c: &private {<<: *pulled, image: "127.0.0.1:5001/twin:private"}
pull-wrong-login:
  before: k create secret docker-registry wrong --docker-server=127.0.0.1:5001 --docker-username=reader --docker-password=guess
  spec: {imagePullSecrets: [{name: wrong}]}
  c: *private
  steps: *not-pulled
pull-no-login: {c: *private, steps: *not-pulled}

# This one runs for each image of PUBLISHED_IMAGES, as published-NAME.
published:
  volumes: {look: {configMap: {name: look}}}
  c:
    imagePullPolicy: Always
    mounts: [look]
    run: "sh /v/look/look environment names identity streams root; echo @tree $(find /bin /lib /sbin /usr /var /home -xdev ! -path '/var/run/*' 2> /dev/null | sort |
      xargs stat -c '%N %F %a %u:%g %h' | cksum); echo @content $(find /bin /lib /sbin -type f 2> /dev/null | sort | head -n 20 | xargs cat | cksum); trap 'exit 0' TERM; touch /up; sleep 900 & wait"
    readinessProbe: {exec: {command: ["true"]}, timeoutSeconds: 20}
  steps: [*ready, {status: ready}, {exec: "k exec $POD -- sh -c 'until [ -e /up ]; do sleep 1; done; id'"}, *logs]
