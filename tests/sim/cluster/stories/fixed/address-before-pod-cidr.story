# A node that waits for its pod CIDR still releases the addresses of deleted pods.
{"seed":1,"servers":1}
[0,{"user":"create","app":"logs"}]
[10,{"fault":"replace","node":4}]
[45,{"create":{"kind":"Node","metadata":{"name":"greedy"},"spec":{"podCIDR":"10.42.0.0/16"}}}]
[80,{"delete":"Node/greedy"}]
