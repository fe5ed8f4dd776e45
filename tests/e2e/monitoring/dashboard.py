"""Fails unless a Prometheus has every job of deploy/monitoring up, and the series of every rule and panel.

Usage: dashboard.py URL NAMESPACE
"""

import json
import re
import sys
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

SHIPPED = Path(__file__).resolve().parents[3] / "deploy/monitoring"
# These need a CA, a backup repository or a registry. The named scripts check that they exist.
CHECKED_ELSEWHERE = {
    "caravel_acme_order_failing",  # ingress/acme.sh
    "caravel_image_layers_downloaded_total",  # images/embedded-registry.sh
    "caravel_image_peer_failures_total",
    "caravel_volume_backup_fault",  # storage/volume-backup-status.sh
    "caravel_volume_backup_setting_fault",
    "caravel_volume_backup_timestamp_seconds",
}


def get(url: str, path: str, **parameters: str) -> Any:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}", timeout=30) as response:
        return json.load(response)["data"]


def series_names(query: str) -> set[str]:
    """Returns the words that are left without matchers, ranges, lists of labels, functions and operators."""
    bare = re.sub(r"\{[^}]*\}|\[[^]]*\]|\b(by|without|on|ignoring) *\([^)]*\)", "", query)
    return set(re.findall(r"\b[A-Za-z_][\w:]*+(?! *\()", bare)) - {"and", "or", "unless", "bool"}


def main(url: str, namespace: str) -> None:
    jobs = set(re.findall(r"job_name: (\S+)", (SHIPPED / "prometheus.yml").read_text()))
    targets = get(url, "targets", state="active")["activeTargets"]
    faults = [f"the job {job} has no target" for job in jobs - {target["scrapePool"] for target in targets}]
    faults += [f"{target['scrapeUrl']} is not up: {target['lastError']}" for target in targets if target["health"] != "up"]

    rules = [rule for group in get(url, "rules")["groups"] for rule in group["rules"]]
    faults += [f"the rule {rule['name']} fails: {rule.get('lastError')}" for rule in rules if rule["health"] != "ok"]
    panels = json.loads((SHIPPED / "dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    queries = [query.replace("$namespace", namespace).replace("$__rate_interval", "2m") for query in queries]
    names = {name for query in queries + [rule["query"] for rule in rules] for name in series_names(query)}
    stored = set(get(url, "label/__name__/values"))
    faults += [f"there is no series {name}" for name in names - stored - CHECKED_ELSEWHERE]
    if faults:
        sys.exit("\n".join(sorted(faults)))

    queries = [query for query in queries if not series_names(query) & CHECKED_ELSEWHERE]
    for query in queries:
        if all(sample["value"][1] == "NaN" for sample in get(url, "query", query=query)["result"]):
            sys.exit(f"no data: {query}")
    print(f"all {len(jobs)} jobs are up, {len(names & stored)} of {len(names)} series exist, and {len(queries)} panels have data")


if __name__ == "__main__":
    main(*sys.argv[1:])
