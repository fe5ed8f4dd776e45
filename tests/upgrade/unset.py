"""Since 0.4.0, JSON has the keys that Go writes for unset fields (docs/adr/037). Such a key is no change to an earlier object."""

from typing import Any


def is_unset(value: Any) -> bool:
    return all(map(is_unset, value.values())) if isinstance(value, dict) else not value


def without_added(later: Any, earlier: Any) -> Any:
    """`later` without the keys that `earlier` lacks and whose value is null, empty or zero."""
    if isinstance(later, dict) and isinstance(earlier, dict):
        return {key: without_added(value, earlier.get(key)) for key, value in later.items() if key in earlier or not is_unset(value)}
    if isinstance(later, list) and isinstance(earlier, list):
        return [*map(without_added, later, earlier), *later[len(earlier) :]]
    return later
