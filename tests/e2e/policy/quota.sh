#!/usr/bin/env bash
# ResourceQuotas with scopes. The simulation has the controllers' retries, in timers/quota.story.
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"

k create quota none --hard=pods=0 --scopes=BestEffort
watch_shows 30 'pods: 0/0' k get quota none
k create deployment web --image=pause:3.9 --replicas=2
watch_shows 30 'exceeded quota: none, requested: pods=1, used: pods=0, limited: pods=0' k get events
k set resources deployment web --requests=cpu=1m
k rollout status deployment web --timeout=90s
k delete quota none
ok "a quota of zero refuses the pods in its scope, and no others"
