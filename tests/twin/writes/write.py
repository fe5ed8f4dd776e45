"""One write, in a form that can be sent to either server, and again after earlier writes were left out."""

from dataclasses import dataclass
from typing import Any

from .document import compact

PATCHES = {"merge": "merge-patch+json", "strategic": "strategic-merge-patch+json", "json": "json-patch+json", "apply": "apply-patch+yaml"}
# Placeholders in a body. aliases.py has those for the values that a server chooses.
CURRENT, STALE = "<current-version>", "<stale-version>"


@dataclass(frozen=True)
class Write:
    """The verb is `create`, `replace`, `update`, `delete` or one of PATCHES.

    `replace` sends its body with PUT. `update` first reads the object, and its body is a JSON Patch that the client applies to it.
    An object's apiVersion, kind and name are added when it is sent.
    """

    verb: str
    body: Any
    subresource: str = ""
    manager: str = "one"
    is_forced: bool = False
    is_dry_run: bool = False
    is_protobuf: bool = False
    api_version: str = ""  # Another version than the kind's usual one.

    @property
    def action(self) -> str:
        return f"{self.verb}/{self.subresource}".rstrip("/")

    def __str__(self) -> str:
        flags = {"force": self.is_forced, "dry-run": self.is_dry_run, "protobuf": self.is_protobuf, self.api_version: self.api_version}
        return " ".join([self.action, "by", self.manager, *(f"({flag})" for flag, is_set in flags.items() if is_set), compact(self.body)])
