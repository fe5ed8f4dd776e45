# A DaemonSet with maxSurge backs off too. Otherwise its evicted pods pile up, and keep it unavailable for hours.
{"seed":1,"servers":1}
[0,{"user":"create","app":"logs"}]
[10,{"fault":"pressure","node":2,"seconds":150}]
[160,{"expect":"DaemonSet/logs","has":{"status":{"numberAvailable":5}},"by":400}]
