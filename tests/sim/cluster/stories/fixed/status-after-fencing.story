# A node that resumes does not overwrite the phase of a pod that the control plane has just failed.
{"seed":2,"servers":1}
[0,{"user":"create","app":"orders"}]
[30,{"fault":"writes","of":"fencing","are":"slow","seconds":30}]
[30,{"fault":"pause","host":{"node-of":"orders"},"seconds":21}]
[70,{"expect":"Deployment/orders","has":{"status":{"readyReplicas":1}},"by":120}]
