"""Compares every field of two lists of objects, and fails on a difference that differences.txt does not allow.

compare.py move|revert BEFORE.json AFTER.json
"""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any


def fields(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict) and value and not path.endswith("fieldsV1"):
        for key, member in value.items():
            yield from fields(member, f"{path}.{key}")
    elif isinstance(value, list) and value:
        for index, entry in enumerate(value):
            name = str(index)
            if path.endswith("managedFields"):
                name = "/".join(entry[key] for key in ("manager", "operation", "subresource") if key in entry)
            elif path.endswith("conditions"):
                name = entry["type"]
            yield from fields(entry, f"{path}[{name}]")
    else:
        yield path, value


def load(file: str) -> dict[str, dict[str, Any]]:
    items = json.loads(Path(file).read_text())["items"]
    return {f"{it['kind']} {it['metadata'].get('namespace', '')}/{it['metadata']['name']}": dict(fields(it)) for it in items}


def differences(before: dict[str, dict[str, Any]], after: dict[str, dict[str, Any]]) -> Iterator[tuple[str, str]]:
    for name in sorted(before.keys() | after.keys()):
        old, new = before.get(name), after.get(name)
        if old is None or new is None:
            managers = {value for path, value in (old or new or {}).items() if path.endswith("].manager")}
            yield f"{'added' if old is None else 'removed'} {name} by {','.join(sorted(managers))}", ""
        elif old.get(".metadata.uid") != new.get(".metadata.uid"):
            yield f"replaced {name}", ""
        else:
            for path in sorted(old.keys() | new.keys()):
                # Every object gets a later resource version, so that clients list again.
                is_later = path == ".metadata.resourceVersion" and int(new[path]) > int(old[path])
                if old.get(path) != new.get(path) and not is_later:
                    verb = "changed" if path in old else "gained"
                    yield f"{verb} {name} {path}", f": {old.get(path)!r:.100} -> {new.get(path)!r:.100}"


direction, before, after = sys.argv[1], load(sys.argv[2]), load(sys.argv[3])
rows = (line.split(maxsplit=1) for line in Path(__file__).with_name("differences.txt").read_text().splitlines() if line)
allowed = [re.compile(pattern) for when, pattern in rows if when in (direction, "both")]
found = [line + values for line, values in differences(before, after) if not any(rule.fullmatch(line) for rule in allowed)]
if found or not before:
    sys.exit("\n".join([*found, f"{len(found)} differences among {len(before)} objects"]))
print(f"{len(before)} objects of {len({name.split()[0] for name in before})} kinds were compared")
