# A pod stays Succeeded when its node learns only afterwards of a deadline that had passed.
{"seed":2,"servers":3}
[15,{"create":{"kind":"Pod","metadata":{"name":"late"},"spec":{"nodeName":"node-1","restartPolicy":"Never","tolerations":[{"operator":"Exists"}],"containers":[{"command":["work"]}]}}}]
[16,{"fault":"cut","host":{"node":1},"one_way":true,"seconds":28}]
[17,{"patch":"Pod/late","with":{"spec":{"activeDeadlineSeconds":1}}}]
[73,{"expect":"Pod/late","has":{"status":{"containerStatuses":[{"state":{"terminated":{"reason":"Completed"}}}]}}}]
