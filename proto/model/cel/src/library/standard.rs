//! Evaluates the CEL functions that the `cel` crate implements: arithmetic, conversions, times and
//! the strings extension.
//!
//! A function name that starts with a dot is a method, whose receiver is the first argument. The
//! cost budget is counted in *ticks*. One unit of CEL cost equals [`COST_UNIT`] ticks.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, LazyLock};

use cel::common::ast::{CallExpr, Expr};
use cel::{Context, Env, ExecutionError, IdedExpr};

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::value::{COMPARED_BYTES_PER_TICK, Evaluated, Value};

/// Setting up a call into the crate takes as long as evaluating several syntax nodes.
const SETUP_COST: usize = 8 * COST_UNIT;
/// The cost of each part that `split` cuts off.
const SPLIT_PART_COST: usize = 4 * COST_UNIT;
/// The names of the variables that pass a call's arguments to the crate.
const ARGUMENT_VARIABLES: [&str; 4] = ["a", "b", "c", "d"];

static ENV: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut env = Env::stdlib();
    env.add_extension(cel::extensions::strings)
        .expect("the extension's overloads are not in the standard library");
    Arc::new(env)
});

pub(super) fn call(name: &str, arguments: &[Value], budget: &mut Budget) -> Evaluated {
    // Earlier releases let a rule add a map to a list, which appends the map's keys. Stored rules
    // may rely on that, but the `cel` crate rejects it. `Object` and `DeviceDomains` are kinds of
    // maps.
    if let ("_+_", [list @ Value::List(..), other]) = (name, arguments)
        && let Value::Map(members) | Value::Object(members) | Value::DeviceDomains(members) = other
    {
        budget.spend(members.len() * COST_UNIT)?;
        let keys = Value::list(members.keys().map(Value::of_key));
        return call(name, &[list.clone(), keys], budget);
    }
    budget.spend(SETUP_COST)?;
    budget.spend(surcharge(name, arguments))?;
    let value = call_in_crate(name, arguments, budget)?;
    // `format` can turn a number, which cost almost nothing as an argument, into a very long
    // string.
    if name == ".format" {
        budget.spend(value.byte_length())?;
    }
    Ok(value)
}

/// The crate evaluates only expressions, so this builds a call whose arguments are variables, such
/// as `a.replace(b, c)`, and evaluates that.
fn call_in_crate(name: &str, arguments: &[Value], budget: &mut Budget) -> Evaluated {
    let node = |expr| IdedExpr { id: 0, expr };
    let mut context = Context::with_env(ENV.clone());
    let mut variables = Vec::new();
    for (variable, value) in ARGUMENT_VARIABLES.into_iter().zip(arguments) {
        context.add_variable_from_value(variable, value.export(budget)?);
        variables.push(node(Expr::Ident(variable.to_owned())));
    }
    let receiver = if name.starts_with('.') {
        Some(Box::new(variables.remove(0)))
    } else {
        None
    };
    let expression = node(Expr::Call(CallExpr {
        func_name: name.trim_start_matches('.').to_owned(),
        target: receiver,
        args: variables,
    }));
    let Ok(result) = catch_unwind(AssertUnwindSafe(|| context.resolve(&expression))) else {
        return Err(Failure::of(format!("invalid argument of {name}")));
    };
    match result {
        // As in Kubernetes, a duration is at most 292 years. The crate allows 10,000.
        Ok(cel::Value::Duration(duration)) if duration.num_nanoseconds().is_none() => {
            Err(Failure::of("integer overflow"))
        }
        Ok(value) => Ok(Value::import(&value)),
        Err(
            ExecutionError::NoSuchOverload(_)
            | ExecutionError::UnsupportedBinaryOperator(..)
            | ExecutionError::UndeclaredReference(_),
        ) => Err(Failure::NoSuchOverload),
        Err(ExecutionError::DivisionByZero(_)) => Err(Failure::of("division by zero")),
        Err(other) => Err(Failure::of(other)),
    }
}

/// The extra cost of functions whose work or result grows faster than their arguments.
fn surcharge(name: &str, arguments: &[Value]) -> usize {
    use Value::{List, Text};
    match (name, arguments) {
        (".replace", [Text(text), Text(old), Text(new), ..]) => {
            text.matches(&**old).count().saturating_mul(new.len())
        }
        (".split", [Text(text), Text(separator), ..]) => {
            text.matches(&**separator).count() * SPLIT_PART_COST
        }
        (".join", [List(items, _), Text(separator)]) => items.len().saturating_mul(separator.len()),
        (".indexOf" | ".lastIndexOf", [Text(text), Text(part), ..]) => {
            text.len().saturating_mul(part.len()) / COMPARED_BYTES_PER_TICK
        }
        _ => 0,
    }
}
