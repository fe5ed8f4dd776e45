//! Finds and orders the items of a list by their merge key, through an index instead of a search per item.

use std::collections::HashMap;

use serde_json::Value;

/// What identifies an item: its merge key's value, or the item itself in a list without a merge key.
pub(super) fn identity<'v>(item: &'v Value, key: &str) -> Option<&'v Value> {
    if key.is_empty() {
        Some(item)
    } else {
        item.get(key)
    }
}

/// The first position of each identity in a list.
type Positions = HashMap<Value, usize>;

pub(super) fn positions(list: &[Value], key: &str) -> Positions {
    let items = list.iter().enumerate().rev();
    items
        .filter_map(|(at, item)| Some((identity(item, key)?.clone(), at)))
        .collect()
}

/// Sorts the items that the patch names by `order`. The others keep their position relative to
/// them, as it was `before` the patch.
pub(super) fn in_order(
    merged: Vec<Value>,
    order: &Positions,
    before: &Positions,
    key: &str,
) -> Vec<Value> {
    let mut result = Vec::with_capacity(merged.len());
    let (mut named, mut others) = (Vec::new(), Vec::new());
    for item in merged {
        let place = |list: &Positions| list.get(identity(&item, key)?).copied();
        match (place(order), place(before)) {
            (Some(wanted), was) => named.push((wanted, was, item)),
            (None, was) => others.push((was, item)),
        }
    }
    named.sort_by_key(|(wanted, ..)| *wanted);
    others.sort_by_key(|(was, _)| was.unwrap_or(usize::MAX));
    let mut others = others.into_iter().peekable();
    for (_, was, item) in named {
        while let Some((_, other)) = others.next_if(|(other, _)| other.is_some() && *other < was) {
            result.push(other);
        }
        result.push(item);
    }
    result.extend(others.map(|(_, item)| item));
    result
}
