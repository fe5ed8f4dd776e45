"""The faults. Each happens once in every round, at a random moment of the churn, so that all rounds are comparable."""

import random
import time
from collections.abc import Callable

from lab import KILLED_NODE, KILLED_SERVER, REBOOTED_NODE, STEADY_NODE, Lab


def restart(lab: Lab, host: str, *how: str) -> None:
    lab.command(*how, host)
    time.sleep(random.uniform(0, 3))
    lab.command("start", host)


def node_killed(lab: Lab) -> None:
    restart(lab, KILLED_NODE, "kill")


def server_killed(lab: Lab) -> None:
    restart(lab, KILLED_SERVER, "kill")


def node_rebooted(lab: Lab) -> None:
    restart(lab, REBOOTED_NODE, "reboot", "--no-start")
    lab.start_plugins(REBOOTED_NODE)


def plugins_killed(lab: Lab) -> None:
    lab.kill_plugins(STEADY_NODE)
    lab.start_plugins(STEADY_NODE)


FAULTS: list[Callable[[Lab], None]] = [node_killed, server_killed, node_rebooted, plugins_killed]
