# The expectation is wrong only between two writes of one second.
{"seed":1,"servers":1,"sabotage":"expectation"}
[0,{"expect":"ConfigMap/brief","count":0,"until":3}]
[1,{"create":{"kind":"ConfigMap","metadata":{"name":"brief","ownerReferences":[{"apiVersion":"v1","kind":"ConfigMap","name":"absent","uid":"0"}]}}}]
