# A pod is marked as failed while it runs.
{"seed":1,"servers":1,"sabotage":"lifecycle"}
[0,{"user":"create","app":"exporter"}]
[10,{"user":"taint","node":1,"seconds":45}]
