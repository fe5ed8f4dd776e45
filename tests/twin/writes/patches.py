"""Expresses an edit as a strategic merge patch, or as the partial object that a second manager would apply."""

from typing import Any

from .document import Path, merge_patch
from .schema import Schema


def strategic(old: Any, new: Any, schema: Schema) -> Any:
    """The patch from one document to the other, with the directives that kubectl sends."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    patch = merge_patch(old, new)
    for name in [name for name in patch if new.get(name) is not None]:
        before, after, inner = old.get(name), new[name], schema.child(name)
        if not (inner.is_merged and isinstance(before, list) and isinstance(after, list)):
            patch[name] = strategic(before, after, inner)
        elif key := inner.merge_key:
            patch[name] = changed_items(before, after, inner)
            patch[f"$setElementOrder/{name}"] = [{key: item.get(key)} for item in after]
            if not patch[name]:
                del patch[name]
        else:
            patch[f"$setElementOrder/{name}"] = after
            if removed := [item for item in before if item not in after]:
                patch[f"$deleteFromPrimitiveList/{name}"] = removed
    if "retainKeys" in schema.node.get("x-kubernetes-patch-strategy", "") and patch:
        patch["$retainKeys"] = sorted(name for name in new if new[name] is not None)
    return patch


def changed_items(old: list[Any], new: list[Any], schema: Schema) -> list[Any]:
    key = schema.merge_key
    before = {item.get(key): item for item in old}
    patches = [(item.get(key), strategic(before.get(item.get(key)), item, schema.child(0))) for item in new]
    removed = [{key: name, "$patch": "delete"} for name in before if name not in [item.get(key) for item in new]]
    return [{key: name} | patch for name, patch in patches if patch] + removed


def partial(document: Any, schema: Schema, path: Path) -> Any:
    """Only the value at the path, with the keys of the list items on the way. A list without keys is kept whole."""
    if not path:
        return document
    head, rest = path[0], path[1:]
    if isinstance(document, dict):
        return {head: partial(document[head], schema.child(head), rest)} if head in document else {}
    if not (isinstance(head, int) and schema.list_keys and head < len(document)):
        return document
    item = document[head]
    return [{key: item[key] for key in schema.list_keys if key in item} | partial(item, schema.child(0), rest)]
