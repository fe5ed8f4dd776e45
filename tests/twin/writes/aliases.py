"""Replaces the values that a server chooses, such as UIDs and cluster IPs, by placeholders that are the same on both sides.

They are numbered in the order of their appearance, so a value that one server keeps and the other allocates again still differs.
"""

import json
import re
import time
from dataclasses import dataclass, field
from typing import Any

from .document import compact
from .values import FIXED_IPS, FIXED_PORTS

CHOSEN = re.compile(
    r"(?P<uid>(?!0{8})[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})|(?P<ip>10\.43\.\d+\.\d+)|(?P<token>kube-api-access-\w{5})"
    r'|(?<=odePort":)(?P<port>3\d{4})'
)
FIXED = {*FIXED_IPS, *map(str, FIXED_PORTS)}
YEAR = time.gmtime().tm_year
RECENT = re.compile(rf'"({YEAR}|{YEAR + 1})-\d\d-\d\dT[\d:.]+Z"')
OWN_UID = "<uid-1>"


@dataclass
class Aliases:
    names: dict[str, str] = field(default_factory=dict)  # By the value that they replace.

    def hide(self, document: Any) -> Any:
        def alias(match: re.Match[str]) -> str:
            if match[0] not in self.names and match[0] not in FIXED:
                name = f"<{match.lastgroup}-{1 + sum(f'<{match.lastgroup}-' in other for other in self.names.values())}>"
                self.names[match[0]] = f'"{name}"' if match.lastgroup == "port" else name
            return self.names.get(match[0], match[0])

        text = json.dumps(document, separators=(",", ":"), sort_keys=True)
        return json.loads(RECENT.sub('"<now>"', CHOSEN.sub(alias, text)))

    def reveal(self, document: Any, others: dict[str, str]) -> Any:
        text = compact(document).replace("<now>", "2022-01-01T00:00:00Z")
        for name, value in [*others.items(), *((name, value) for value, name in self.names.items())]:
            text = text.replace(name, value)
        return json.loads(text)
