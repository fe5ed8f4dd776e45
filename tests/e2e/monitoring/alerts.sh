#!/usr/bin/env bash
# Each alert in deploy/monitoring has a rule test that shows it firing and not firing, and the tests pass.
# seconds: 5
# tags: own-lab
source "$(dirname "${BASH_SOURCE[0]}")/../support/lib.bash"
cd "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/monitoring" || exit

mapfile -t alerts < <(sed -n 's/^ *- alert: *\([A-Za-z0-9_]*\).*/\1/p' alerting-rules.yml)
has "$(promtool check rules alerting-rules.yml)" "SUCCESS: ${#alerts[@]} rules found"
for alert in "${alerts[@]}"; do
  grep -q "^ *- {expr: 'ALERTS{alertname=\"$alert\"}'.* exp_samples: \[\]" rules-test.yml || die "no test shows $alert not firing"
  grep -q "^ *- {expr: 'count(ALERTS{alertname=\"$alert\",alertstate=\"firing\"})'.* value: [1-9]" rules-test.yml || die "no test shows $alert firing"
done
said=$(promtool test rules rules-test.yml 2>&1) || die "$said"
ok "all ${#alerts[@]} alerts have tests, and pass them"
