# A volume for one node is mounted on two.
{"seed":1,"servers":1,"sabotage":"single-writer"}
[0,{"user":"create","app":"orders"}]
[10,{"fault":"pause","host":{"node-of":"orders"},"seconds":20}]
[10,{"user":"delete-pod","app":"orders"}]
