//! CEL's operators and functions, applied to evaluated arguments. Each one spends from the cost
//! budget before it does its work or allocates its result. The budget counts *ticks*. A tick is a
//! tenth of a unit of CEL cost.
//!
//! Operators have the parser's names, such as `_+_`. A name that starts with a dot is a method,
//! whose receiver is the first argument.

use crate::budget::{Budget, Failure};
use crate::value::{COMPARED_BYTES_PER_TICK, Evaluated, Value};

mod formats;
mod lists;
mod network;
mod quantity;
mod standard;
mod strings;
mod urls;
mod versions;

pub(crate) use lists::sort;

/// A group of functions. It returns `None` for a call that it does not implement.
type Library = fn(&str, &[Value], &mut Budget) -> Result<Option<Value>, Failure>;

const LIBRARIES: [Library; 7] = [
    lists::call,
    strings::call,
    urls::call,
    network::call,
    quantity::call,
    formats::call,
    versions::call,
];

pub(crate) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Evaluated {
    use Value::*;
    let overflow = || Failure::of("integer overflow");
    Ok(match (name, arguments) {
        ("_==_", [a, b]) => Bool(a.equals(b, budget)?),
        ("_!=_", [a, b]) => Bool(!a.equals(b, budget)?),
        ("_<_", [a, b]) => Bool(a.compare(b, budget)?.is_lt()),
        ("_<=_", [a, b]) => Bool(a.compare(b, budget)?.is_le()),
        ("_>_", [a, b]) => Bool(a.compare(b, budget)?.is_gt()),
        ("_>=_", [a, b]) => Bool(a.compare(b, budget)?.is_ge()),
        // A fast path for the most common arithmetic, which avoids calling the `cel` crate.
        ("_+_", [Int(a), Int(b)]) => Int(a.checked_add(*b).ok_or_else(overflow)?),
        ("_-_", [Int(a), Int(b)]) => Int(a.checked_sub(*b).ok_or_else(overflow)?),
        ("_*_", [Int(a), Int(b)]) => Int(a.checked_mul(*b).ok_or_else(overflow)?),
        ("!_", [Bool(truth)]) => Bool(!truth),
        ("@in", [item, List(items, _)]) => Bool(item.position(items.iter(), budget)?.is_some()),
        ("@in", [key, Map(map) | Object(map) | DeviceDomains(map)]) => {
            Bool(map.contains_key(&key.key(budget)?))
        }
        ("_[_]" | "_[?_]", [container, key]) => index(container, key, name == "_[?_]", budget)?,
        ("size" | ".size", [operand]) => {
            budget.spend(operand.byte_length() / COMPARED_BYTES_PER_TICK)?;
            Int(match operand {
                Text(text) => text.chars().count(),
                Bytes(bytes) => bytes.len(),
                List(items, _) => items.len(),
                Map(map) | Object(map) | DeviceDomains(map) => map.len(),
                _ => return Err(Failure::NoSuchOverload),
            } as i64)
        }
        (".startsWith" | ".endsWith", [Text(text), Text(part)]) => {
            budget.spend(part.len())?;
            Bool(if name == ".endsWith" {
                text.ends_with(&**part)
            } else {
                text.starts_with(&**part)
            })
        }
        ("type", [operand]) => Type(operand.type_name()),
        ("dyn", [operand]) => operand.clone(),
        ("optional.none", []) => Optional(None),
        ("optional.of", [operand]) => Value::optional(Some(operand.clone())),
        ("optional.ofNonZeroValue", [operand]) => {
            Value::optional((!is_zero(operand)).then(|| operand.clone()))
        }
        (".hasValue", [Optional(inner)]) => Bool(inner.is_some()),
        (".value", [Optional(inner)]) => inner
            .as_deref()
            .cloned()
            .ok_or_else(|| Failure::of("optional.none() dereference"))?,
        _ => {
            budget.spend(arguments.iter().map(Value::byte_length).sum())?;
            for library in LIBRARIES {
                if let Some(value) = library(name, arguments, budget)? {
                    return Ok(value);
                }
            }
            standard::call(name, arguments, budget)?
        }
    })
}

fn index(container: &Value, key: &Value, optional: bool, budget: &mut Budget) -> Evaluated {
    let empty_map;
    // `DeviceDomains` holds the attributes or capacities of a DRA device, by domain. A missing
    // domain reads as an empty map, so indexing it never fails and needs no error message.
    let (found, error_if_missing) = match (container, key) {
        (Value::DeviceDomains(map), _) => {
            empty_map = Value::Map(Default::default());
            (map.get(&key.key(budget)?).or(Some(&empty_map)), "")
        }
        (Value::Optional(None), _) => return Ok(container.clone()),
        (Value::Optional(Some(inner)), _) => {
            // Indexing an optional value always yields an optional value.
            let optional = true;
            return index(inner, key, optional, budget);
        }
        (Value::Map(map) | Value::Object(map), _) => (map.get(&key.key(budget)?), "no such key"),
        (Value::List(items, _), Value::Int(at)) => (
            usize::try_from(*at).ok().and_then(|at| items.get(at)),
            "index out of bounds",
        ),
        (Value::List(items, _), Value::Uint(at)) => (
            usize::try_from(*at).ok().and_then(|at| items.get(at)),
            "index out of bounds",
        ),
        _ => return Err(Failure::NoSuchOverload),
    };
    match found.cloned() {
        found if optional => Ok(Value::optional(found)),
        Some(found) => Ok(found),
        None => Err(Failure::of(format!(
            "{error_if_missing}: {}",
            key.key(budget)?
        ))),
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) | Value::Int(0) | Value::Uint(0) | Value::Double(0.0) => {
            true
        }
        Value::Text(_) | Value::Bytes(_) => value.byte_length() == 0,
        Value::List(items, _) => items.is_empty(),
        Value::Map(map) | Value::Object(map) | Value::DeviceDomains(map) => map.is_empty(),
        Value::Duration(duration) => duration.is_zero(),
        _ => false,
    }
}
