# A database moves away from a partition, a frozen daemon and a power cut, whatever the clocks say. The invariants check its data.
{"seed":1,"servers":1}
[0,{"user":"create","app":"ledger"}]
[10,{"fault":"storage","host":{"node-of":"ledger"},"seconds":37}]
[10,{"fault":"cut","host":{"node-of":"ledger"},"one_way":false,"seconds":37}]
[12,{"fault":"clock","host":"leader","ahead":25}]
[55,{"fault":"pause","host":{"node-of":"ledger"},"seconds":37}]
[57,{"fault":"clock","host":{"node-of":"ledger"},"ahead":-25}]
[100,{"fault":"crash","host":{"node-of":"ledger"},"seconds":37}]
[130,{"expect":"Event/ledger-0.*","has":{"reason":"Fenced","source":{"component":"fencing-controller"}},"count":3}]
[130,{"expect":"Pod/ledger-0","has":{"status":{"phase":"Running"}},"until":145}]
