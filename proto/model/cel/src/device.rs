//! Evaluates the CEL device selectors of DeviceClasses and ResourceClaims. Follows
//! `k8s.io/dynamic-resource-allocation/cel`.
//!
//! Work is charged to a [`Budget`], which counts in *ticks*. One unit of CEL cost is `COST_UNIT`
//! ticks.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::value::{COMPARED_BYTES_PER_TICK, Key, Value};
use crate::{Patterns, Program, Type};

/// How many compiled selectors are cached. The cache is cleared when it is full.
const MAX_CACHED_SELECTORS: usize = 256;
/// The most attributes and capacities that a device can have.
const MAX_ENTRIES: u64 = 32;

#[derive(Clone, Debug, thiserror::Error)]
pub enum SelectorError {
    #[error("CEL compile error: {0}")]
    Compile(String),
    #[error("CEL runtime error: {0}")]
    Runtime(Failure),
}

/// The value of the CEL variable `device`.
#[derive(Clone, Debug)]
pub struct Device(Value);

impl Device {
    /// An attribute or capacity without a domain belongs to the driver's domain.
    pub fn new<'a>(
        driver: &str,
        allows_multiple_allocations: bool,
        attributes: impl Iterator<Item = (&'a str, Value)>,
        capacity: impl Iterator<Item = (&'a str, Value)>,
    ) -> Device {
        let fields = [
            ("driver", Value::text(driver)),
            (
                "allowMultipleAllocations",
                Value::Bool(allows_multiple_allocations),
            ),
            ("attributes", by_domain(driver, attributes)),
            ("capacity", by_domain(driver, capacity)),
        ];
        let fields = fields.map(|(name, value)| (Key::from(name), value));
        Device(Value::Object(Arc::new(fields.into())))
    }
}

fn by_domain<'a>(driver: &str, entries: impl Iterator<Item = (&'a str, Value)>) -> Value {
    let mut domains = BTreeMap::<Key, BTreeMap<Key, Value>>::new();
    for (name, value) in entries {
        let (domain, id) = name.split_once('/').unwrap_or((driver, name));
        domains
            .entry(domain.into())
            .or_default()
            .insert(id.into(), value);
    }
    let domains = domains
        .into_iter()
        .map(|(domain, all)| (domain, Value::Map(all.into())));
    Value::DeviceDomains(Arc::new(domains.collect()))
}

/// Whether the selector `expression` matches the device. Compiling the expression and its regular
/// expressions is charged to `budget` too.
pub fn matches(
    expression: &str,
    device: &Device,
    budget: &mut Budget,
) -> Result<bool, SelectorError> {
    // The message of `OutOfBudget` mentions validation rules, which would mislead in a selector.
    // Report it as `CallLimit`, whose message mentions only the cost limit.
    let runtime = |failure| match failure {
        Failure::OutOfBudget => SelectorError::Runtime(Failure::CallLimit),
        other => SelectorError::Runtime(other),
    };
    // Ordinary users write selectors, so charge for compiling literal regular expressions too.
    budget.charges_literals = true;
    let program = cached(expression, budget)
        .map_err(runtime)?
        .map_err(SelectorError::Compile)?;
    match program
        .evaluate(&[("device", device.0.clone())], budget)
        .map_err(runtime)?
    {
        Value::Bool(matches) => Ok(matches),
        other => Err(runtime(Failure::of(format!(
            "CEL result of type {} could not be converted to bool",
            other.type_name()
        )))),
    }
}

type Compiled = Result<Arc<Program>, String>;

/// Compiles an expression, or takes it from the cache. Both are charged by the expression's length.
/// The outer error is from the budget, and the inner one from the compiler.
fn cached(expression: &str, budget: &mut Budget) -> Result<Compiled, Failure> {
    static CACHE: LazyLock<Mutex<HashMap<String, Compiled>>> = LazyLock::new(Mutex::default);
    budget.begin_call();
    budget.spend(expression.len() / COMPARED_BYTES_PER_TICK)?;
    if let Some(known) = CACHE.lock().get(expression) {
        return Ok(known.clone());
    }
    let compile_cost = 1000 + 10 * expression.len();
    budget.spend(compile_cost * COST_UNIT)?;
    let compiled = compile(expression);
    let mut cache = CACHE.lock();
    if cache.len() >= MAX_CACHED_SELECTORS {
        cache.clear();
    }
    cache.insert(expression.to_owned(), compiled.clone());
    Ok(compiled)
}

fn compile(expression: &str) -> Compiled {
    // The numbers in the types are maximum sizes.
    let map = |values: Type| Type::Map("string", values.into(), MAX_ENTRIES);
    let fields = [
        ("driver", Type::Simple("string", 63)),
        ("allowMultipleAllocations", Type::BOOL),
        ("attributes", map(map(Type::DYN))),
        ("capacity", map(map(Type::named("kubernetes.Quantity")))),
    ];
    let device = Type::Object(
        BTreeMap::from(fields.map(|(name, field_type)| (name.to_owned(), field_type))).into(),
    );
    let failed = |why| format!("compilation failed: {why}");
    let program = Program::parse(expression).map_err(failed)?;
    // Regular expressions are not compiled now, but during evaluation, where they are charged.
    let checked = program.check(&[("device", device)], &mut Patterns::deferred());
    match checked.map_err(failed)?.result {
        result if result.may_be("bool") => Ok(Arc::new(program)),
        other => Err(format!(
            "must evaluate to bool or the unknown type, not {}",
            other.name()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::Quantity;

    fn plain_device() -> Device {
        Device::new("d.io", false, std::iter::empty(), std::iter::empty())
    }

    #[test]
    fn regular_expressions_of_selectors_are_charged_by_compiled_size() {
        let mut budget = Budget::default();
        let selector = |number| format!(r"device.driver.matches(r'^\pL{{250}}{number}')");
        let results =
            (0..100).map(|number| matches(&selector(number), &plain_device(), &mut budget));
        let accepted = results.take_while(Result::is_ok).count();
        assert!((1..=4).contains(&accepted), "{accepted}");
        // Regular expressions that are never evaluated are not compiled.
        let unused = format!(
            "true || {}",
            Vec::from_iter((4..100).map(selector)).join(" || ")
        );
        assert!(matches(&unused, &plain_device(), &mut Budget::default()).unwrap());
    }

    #[test]
    fn cel_evaluation_fails_at_its_time_limit() {
        let mut budget = Budget::until(Some(std::time::Instant::now()));
        let error = matches("true", &plain_device(), &mut budget).unwrap_err();
        assert!(matches!(error, SelectorError::Runtime(Failure::TimeLimit)));
    }

    #[test]
    #[rustfmt::skip]
    fn selectors() {
        let attributes = [("model", Value::text("a")), ("e.com/numa", Value::Int(1)), ("firmware", Value::semver("1.2.0").unwrap())];
        let capacity = [("memory", Value::Quantity(Quantity::from_bytes(1 << 30).into()))];
        let device = Device::new("d.io", false, attributes.into_iter(), capacity.into_iter());
        for (expression, expected) in [
            ("device.driver == 'd.io' && !device.allowMultipleAllocations", "true"),
            ("device.attributes['d.io'].model == 'b' || device.attributes['e.com'].numa == 2", "false"),
            ("cel.bind(d, device.attributes['d.io'], d.firmware.isGreaterThan(semver('1.1.9')) && d.model == 'a')", "true"),
            ("device.capacity['d.io'].memory.compareTo(quantity('1G')) >= 0", "true"),
            ("has(device.attributes['other'].x) || 'other' in device.attributes || size(device.capacity['other']) > 0", "false"),
            ("size(device.attributes) == 2 && device.attributes.all(domain, domain.contains('.'))", "true"),
            ("device.attributes['other'].x", "CEL runtime error: no such key: x"),
            ("device.attributes['d.io'].model", "CEL runtime error: CEL result of type string could not be converted to bool"),
            ("device.name == 'a'", "CEL compile error: compilation failed: undefined field 'name'"),
            ("device.driver", "CEL compile error: must evaluate to bool or the unknown type, not string"),
            ("lists.range(1000).all(a, lists.range(1000).all(b, true))", "CEL runtime error: operation cancelled: actual cost limit exceeded"),
        ] {
            let got = matches(expression, &device, &mut Budget::default());
            assert_eq!(got.map_or_else(|error| error.to_string(), |result| result.to_string()), expected, "{expression}");
        }
    }
}
