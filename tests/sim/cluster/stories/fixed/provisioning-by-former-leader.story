# A leader that resumes after a pause creates no directory for a volume that was deleted meanwhile.
{"seed":1,"servers":3}
[0,{"fault":"writes","of":"binder","are":"slow","seconds":5}]
[0,{"user":"create","app":"mail"}]
[0,{"writes":5}]
[0,{"user":"scale","app":"mail","replicas":5}]
[2,{"fault":"pause","host":{"server":1},"seconds":45}]
[25,{"user":"scale","app":"mail","replicas":0}]
