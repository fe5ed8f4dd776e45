# A node that is cut off before it sees a pod's first status still enforces the deadline, here during the image pull.
{"seed":1,"servers":1}
[15,{"create":{"kind":"Pod","metadata":{"name":"late"},"spec":{"nodeName":"node-1","restartPolicy":"Never","activeDeadlineSeconds":1,"containers":[{"command":["work"]}]}}}]
[15,{"writes":1}]
[15,{"fault":"cut","host":{"node":1},"one_way":true,"seconds":25}]
[60,{"expect":"Pod/late","has":{"status":{"phase":"Failed","reason":"DeadlineExceeded"}}}]
[60,{"expect":"Pod/late","has":{"status":{"containerStatuses":[{"state":{"terminated":{"reason":"Completed"}}}]}},"count":0}]
