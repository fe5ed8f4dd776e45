//! Finds and orders list items by their merge key, for strategic merge patch. An index of positions
//! avoids searching the list for each item.

use std::collections::HashMap;

use serde_json::Value;

/// The identity of an item: the value of its merge key, or the item itself if `key` is empty.
pub(super) fn identity<'v>(item: &'v Value, key: &str) -> Option<&'v Value> {
    if key.is_empty() {
        Some(item)
    } else {
        item.get(key)
    }
}

/// The first position of each identity in a list.
type Positions = HashMap<Value, usize>;

pub(super) fn positions_by_key(list: &[Value], key: &str) -> Positions {
    let items = list.iter().enumerate().rev();
    items
        .filter_map(|(at, item)| Some((identity(item, key)?.clone(), at)))
        .collect()
}

/// Sorts a merged list. `order` has the positions that the patch asks for, and `before` has the
/// positions in the original list.
///
/// The items that are in `order` are sorted by it. Each remaining item is placed ahead of the first
/// of those items that it preceded in the original list, or else at the end:
///
/// ```text
/// original list: a x b y    order of the patch: b a    result: x b a y
/// ```
pub(super) fn sort_merged_list(
    merged: Vec<Value>,
    order: &Positions,
    before: &Positions,
    key: &str,
) -> Vec<Value> {
    let mut result = Vec::with_capacity(merged.len());
    let (mut ordered, mut others) = (Vec::new(), Vec::new());
    for item in merged {
        let position_in = |list: &Positions| list.get(identity(&item, key)?).copied();
        match (position_in(order), position_in(before)) {
            (Some(wanted), old_position) => ordered.push((wanted, old_position, item)),
            (None, old_position) => others.push((old_position, item)),
        }
    }
    ordered.sort_by_key(|(wanted, ..)| *wanted);
    others.sort_by_key(|(old_position, _)| old_position.unwrap_or(usize::MAX));
    let mut others = others.into_iter().peekable();
    for (_, old_position, item) in ordered {
        // A new item has no old position. `None` sorts first, so no other item goes ahead of it.
        while let Some((_, other)) =
            others.next_if(|(position, _)| position.is_some() && *position < old_position)
        {
            result.push(other);
        }
        result.push(item);
    }
    result.extend(others.map(|(_, item)| item));
    result
}
