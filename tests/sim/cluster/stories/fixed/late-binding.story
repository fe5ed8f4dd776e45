# A pod whose binding timed out without a quorum keeps its host port until the binding is decided.
{"seed":1,"servers":3}
[5,{"fault":"crash","host":{"server":2},"seconds":60}]
[6,{"user":"create","app":"render"}]
[6,{"writes":2}]
[6,{"fault":"pause","host":{"server":3},"seconds":12}]
[40,{"expect":"Job/render"}]
