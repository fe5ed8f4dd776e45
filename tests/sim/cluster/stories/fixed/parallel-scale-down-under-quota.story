# A Parallel StatefulSet's scale-down may delete its only ready pod.
{"seed":4509,"servers":5}
[0,{"user":"create","app":"exporter"}]
[0,{"user":"create","app":"cache"}]
[0,{"user":"create","app":"web"}]
[0,{"user":"drain","node":4,"seconds":25}]
[0,{"writes":9}]
[0,{"user":"quota","pods":2}]
[48,{"user":"delete-pod","app":"cache"}]
[152,{"user":"scale","app":"cache","replicas":3}]
