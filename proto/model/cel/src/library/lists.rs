//! The CEL libraries for lists and sets. Each function charges its work to a `Budget`, which limits
//! the cost of an evaluation. The budget counts ticks, and one unit of cost is `COST_UNIT` ticks.

use std::cmp::Ordering;

use super::standard;
use crate::budget::{Budget, COST_UNIT, Failure};
use crate::value::{Evaluated, ListKind, Value};

/// Calls the CEL function `name`, or returns `None` if this library has no matching overload. A
/// name that starts with a dot is a method, whose receiver is the first argument.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    budget: &mut Budget,
) -> Result<Option<Value>, Failure> {
    use Value::*;
    // Answer the calls that do not walk a list. All others take a list as their first argument, and
    // are charged for each of its items.
    let (items, kind, rest) = match (name, arguments) {
        ("lists.range", [Int(end)]) => {
            budget.spend(usize::try_from(*end).unwrap_or(0).saturating_mul(COST_UNIT))?;
            return Ok(Some(Value::list((0..*end).map(Int))));
        }
        (".first", [List(items, _)]) => return Ok(Some(Value::optional(items.first().cloned()))),
        (".last", [List(items, _)]) => return Ok(Some(Value::optional(items.last().cloned()))),
        (_, [List(items, kind), rest @ ..]) => (items.as_slice(), kind, rest),
        _ => return Ok(None),
    };
    budget.spend(items.len() * COST_UNIT)?;
    Ok(Some(match (name, rest) {
        ("_+_", [List(more, _)]) => List(merge(items, more, kind, budget)?.into(), kind.clone()),
        (".distinct", []) => Value::list(merge(&[], items, &ListKind::Set, budget)?),
        ("optional.unwrap" | ".unwrapOpt", []) => present_values(items)?,
        (".reverse", []) => Value::list(items.iter().rev().cloned()),
        (".sort", []) => sort(
            items
                .iter()
                .map(|element| (element.clone(), element.clone()))
                .collect(),
            budget,
        )?,
        (".isSorted", []) => {
            let mut sorted = true;
            for pair in items.windows(2) {
                if pair[0].compare(&pair[1], budget)?.is_gt() {
                    sorted = false;
                }
            }
            Bool(sorted)
        }
        (".sum", []) => sum(items, budget)?,
        (".min", []) => extreme(items, "min", Ordering::Less, budget)?,
        (".max", []) => extreme(items, "max", Ordering::Greater, budget)?,
        (".indexOf", [item]) => Int(item
            .position(items.iter(), budget)?
            .map_or(-1, |at| at as i64)),
        (".lastIndexOf", [item]) => Int(item
            .position(items.iter().rev(), budget)?
            .map_or(-1, |at| (items.len() - 1 - at) as i64)),
        (".slice", [Int(start), Int(end)]) => slice(items, *start, *end)?,
        (".flatten", []) => Value::list(flatten(items, 1, budget)?),
        (".flatten", [Int(depth @ 0..)]) => Value::list(flatten(items, *depth, budget)?),
        ("sets.contains", [List(other, _)]) => {
            Bool(count_contained(other, items, budget)? == other.len())
        }
        ("sets.intersects", [List(other, _)]) => Bool(count_contained(other, items, budget)? > 0),
        ("sets.equivalent", [List(other, _)]) => Bool(
            count_contained(other, items, budget)? == other.len()
                && count_contained(items, other, budget)? == items.len(),
        ),
        _ => return Ok(None),
    }))
}

/// Returns the values of a list of optionals, without the empty ones.
fn present_values(items: &[Value]) -> Evaluated {
    let mut present: Vec<Value> = Vec::new();
    for item in items {
        let Value::Optional(inner) = item else {
            return Err(Failure::NoSuchOverload);
        };
        if let Some(value) = inner.as_deref() {
            present.push(value.clone());
        }
    }
    Ok(Value::list(present))
}

fn sum(items: &[Value], budget: &mut Budget) -> Evaluated {
    let Some((first, rest)) = items.split_first() else {
        return Ok(Value::Int(0));
    };
    let mut total = first.clone();
    for item in rest {
        total = standard::call("_+_", &[total, item.clone()], budget)?;
    }
    Ok(total)
}

/// Returns the smallest item if `better` is `Less`, and the largest if it is `Greater`.
fn extreme(items: &[Value], function: &str, better: Ordering, budget: &mut Budget) -> Evaluated {
    let Some(mut best) = items.first() else {
        return Err(Failure::of(format!("{function} called on empty list")));
    };
    for item in items {
        if item.compare(best, budget)? == better {
            best = item;
        }
    }
    Ok(best.clone())
}

fn slice(items: &[Value], start: i64, end: i64) -> Evaluated {
    if let (Ok(from), Ok(to)) = (usize::try_from(start), usize::try_from(end))
        && let Some(part) = items.get(from..to)
    {
        return Ok(Value::list(part.to_vec()));
    }
    Err(Failure::of(format!(
        "cannot slice({start}, {end}), list is length {}",
        items.len()
    )))
}

/// How many of `items` are among `others`.
fn count_contained(
    items: &[Value],
    others: &[Value],
    budget: &mut Budget,
) -> Result<usize, Failure> {
    budget.spend(items.len())?;
    items
        .iter()
        .map(|item| Ok(usize::from(item.position(others.iter(), budget)?.is_some())))
        .sum()
}

/// Concatenates two lists. In a set or a map list, an item of `more` replaces an earlier one with
/// the same identity.
fn merge(
    items: &[Value],
    more: &[Value],
    kind: &ListKind,
    budget: &mut Budget,
) -> Result<Vec<Value>, Failure> {
    budget.spend(more.len() * COST_UNIT)?;
    let (mut merged, mut identities) = (Vec::new(), Vec::new());
    for item in items.iter().chain(more) {
        let identity = match kind {
            ListKind::Atomic => return Ok([items, more].concat()),
            ListKind::Set => item.clone(),
            ListKind::Map(keys) => {
                budget.spend(keys.iter().map(|key| COST_UNIT + key.len()).sum())?;
                Value::list(
                    keys.iter()
                        .map(|key| item.member(key).cloned().unwrap_or(Value::Null)),
                )
            }
        };
        // Only the items of `more` are checked for duplicates. All of `items` are pushed first, so
        // the length of `merged` shows when `more` begins.
        let is_from_more = merged.len() >= items.len();
        if is_from_more && let Some(at) = identity.position(identities.iter(), budget)? {
            merged[at] = item.clone();
        } else {
            merged.push(item.clone());
            identities.push(identity);
        }
    }
    Ok(merged)
}

fn flatten(items: &[Value], depth: i64, budget: &mut Budget) -> Result<Vec<Value>, Failure> {
    budget.spend(items.len() * COST_UNIT)?;
    let mut flat = Vec::new();
    for item in items {
        match item {
            Value::List(inner, _) if depth > 0 => flat.extend(flatten(inner, depth - 1, budget)?),
            other => flat.push(other.clone()),
        }
    }
    budget.spend(flat.len())?;
    Ok(flat)
}

/// Sorts `(key, item)` pairs by key, and returns the items.
pub(crate) fn sort(mut pairs: Vec<(Value, Value)>, budget: &mut Budget) -> Evaluated {
    // A sort compares each key about log2(n) times, and the budget is charged for that in advance.
    let comparisons_per_key = pairs.len().max(2).ilog2() as usize;
    for (key, _) in &pairs {
        budget.spend((2 + key.byte_length()) * comparisons_per_key)?;
        // Sorting needs a total order: one type, and no NaN.
        if key.type_name() != pairs[0].0.type_name() || key.order(key).is_none() {
            return Err(Failure::of(
                "list elements must be comparable and have the same type",
            ));
        }
    }
    pairs.sort_by(|a, b| a.0.order(&b.0).unwrap_or(Ordering::Equal));
    Ok(Value::list(pairs.into_iter().map(|(_, item)| item)))
}
