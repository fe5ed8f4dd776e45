# With the default sync period, an autoscaler follows CPU use up, and down only after its stabilization window.
{"seed":1,"servers":1}
[0,{"user":"load","pods":4}]
[0,{"user":"create","app":"elastic"}]
[1,{"patch":"HorizontalPodAutoscaler/elastic","with":{"spec":{"behavior":{"scaleDown":{"stabilizationWindowSeconds":60}}}}}]
[1,{"expect":"Deployment/elastic","has":{"spec":{"replicas":4},"status":{"readyReplicas":4}},"by":65,"until":114}]
[70,{"user":"load","pods":1}]
[70,{"expect":"Deployment/elastic","has":{"spec":{"replicas":1}},"by":180}]
