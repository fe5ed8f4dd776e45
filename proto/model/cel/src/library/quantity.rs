//! The library for quantities such as `500m` and `2Gi`.

use caravel_api::quantity::Quantity as Amount;

use crate::budget::{Budget, Failure};
use crate::value::Value;

const NANOS: i128 = 1_000_000_000;

/// Calls the CEL function `name`, or returns `None` if this library has no matching overload. A
/// name that starts with a dot is a method, whose receiver is the first argument.
pub(super) fn call(
    name: &str,
    arguments: &[Value],
    _: &mut Budget,
) -> Result<Option<Value>, Failure> {
    use Value::*;
    let as_integer = |amount: &Amount| {
        i64::try_from(amount.nanos() / NANOS)
            .ok()
            .filter(|_| amount.nanos() % NANOS == 0)
    };
    Ok(Some(match (name, arguments) {
        ("quantity", [Text(text)]) => Quantity(Amount::parse(text).map_err(Failure::of)?.into()),
        ("isQuantity", [Text(text)]) => Bool(Amount::parse(text).is_ok()),
        (".isInteger", [Quantity(amount)]) => Bool(as_integer(amount).is_some()),
        (".asInteger", [Quantity(amount)]) => {
            Int(as_integer(amount).ok_or_else(|| Failure::of("cannot convert value to integer"))?)
        }
        (".asApproximateFloat", [Quantity(amount)]) => Double(amount.nanos() as f64 / NANOS as f64),
        (".sign" | "sign", [Quantity(amount)]) => Int(amount.nanos().signum() as i64),
        (".add", [Quantity(a), Quantity(b)]) => Quantity(a.add(b).into()),
        (".sub", [Quantity(a), Quantity(b)]) => Quantity(a.sub(b).into()),
        (".add", [Quantity(a), Int(b)]) => Quantity(a.add(&Amount::from_value(*b)).into()),
        (".sub", [Quantity(a), Int(b)]) => Quantity(a.sub(&Amount::from_value(*b)).into()),
        (".isGreaterThan", [Quantity(a), Quantity(b)]) => Bool(a.nanos() > b.nanos()),
        (".isLessThan", [Quantity(a), Quantity(b)]) => Bool(a.nanos() < b.nanos()),
        (".compareTo", [Quantity(a), Quantity(b)]) => Int(a.nanos().cmp(&b.nanos()) as i64),
        _ => return Ok(None),
    }))
}
