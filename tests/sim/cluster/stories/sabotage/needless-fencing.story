# The lease is shorter than a restart of the daemon.
{"seed":1,"servers":1,"sabotage":"needless-fencing"}
[0,{"user":"create","app":"ledger"}]
[30,{"fault":"kill","host":{"node-of":"ledger"},"seconds":4}]
