# The check counts a DaemonSet's nodes. Its surge pods must not hide that a node was down before the rollout.
{"seed":5090,"servers":3}
[135,{"fault":"clock","host":"all-servers","ahead":-25}]
[135,{"user":"delete-pod","app":"logs"}]
[145,{"user":"delete-pod","app":"logs"}]
[145,{"writes":9}]
[145,{"fault":"writes","of":"","are":"slow","seconds":1}]
[145,{"fault":"shutdown","node":3,"seconds":25}]
[155,{"user":"delete","app":"logs","propagation":"Orphan"}]
[175,{"user":"create","app":"logs"}]
[181,{"fault":"crash","host":"busy-node","seconds":60}]
[187,{"fault":"pause","host":"leader","seconds":100}]
[198,{"user":"roll-out","app":"logs","image":"v2"}]
