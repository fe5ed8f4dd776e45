//! The runtime values of CEL.
//!
//! Operations charge their work to the evaluation's `Budget`, in *ticks*, each a tenth of a unit of
//! CEL cost. Cloning a value is free, because clones share their contents.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::quantity::Quantity;
pub(crate) use cel::objects::Key;
use chrono::{DateTime, FixedOffset, TimeDelta};
use ipnet::IpNet;

use crate::budget::{Budget, COST_UNIT, Failure};

mod authorization;

pub use authorization::{AccessCheck, Authorization};

pub(crate) type Evaluated = Result<Value, Failure>;

/// How many bytes can be compared for one tick of the budget.
pub(crate) const COMPARED_BYTES_PER_TICK: usize = 16;

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    Text(Arc<String>),
    Bytes(Arc<Vec<u8>>),
    Duration(TimeDelta),
    Timestamp(DateTime<FixedOffset>),
    List(Arc<Vec<Value>>, ListKind),
    Map(Arc<BTreeMap<Key, Value>>),
    /// An object with a schema. Expressions refer to its fields by their escaped names.
    Object(Arc<BTreeMap<Key, Value>>),
    /// A device's attributes or capacities, by domain. Looking up a missing domain gives an empty
    /// map.
    DeviceDomains(Arc<BTreeMap<Key, Value>>),
    Optional(Option<Arc<Value>>),
    Type(&'static str),
    Url(Arc<String>),
    Ip(IpAddr),
    Cidr(IpNet),
    Quantity(Arc<Quantity>),
    Format(Arc<str>),
    Semver(Arc<semver::Version>),
    Authorization(Arc<Authorization>),
}

/// `x-kubernetes-list-type`. Lists of the types `Set` and `Map` are compared without regard to
/// order, and `+` merges them.
#[derive(Clone, Debug, PartialEq)]
pub enum ListKind {
    Atomic,
    Set,
    /// Holds the names of the key fields, `x-kubernetes-list-map-keys`.
    Map(Arc<Vec<Box<str>>>),
}

impl Value {
    pub fn text(text: impl Into<String>) -> Value {
        Value::Text(Arc::new(text.into()))
    }

    pub fn list(items: impl IntoIterator<Item = Value>) -> Value {
        Value::List(Arc::new(items.into_iter().collect()), ListKind::Atomic)
    }

    pub fn optional(value: Option<Value>) -> Value {
        Value::Optional(value.map(Arc::new))
    }

    pub fn semver(text: &str) -> Option<Value> {
        Some(Value::Semver(semver::Version::parse(text).ok()?.into()))
    }

    /// Parses a time in RFC 3339.
    pub fn timestamp(text: &str) -> Option<Value> {
        DateTime::parse_from_rfc3339(text)
            .ok()
            .map(Value::Timestamp)
    }

    /// Parses a duration such as `1h30m`. For a unit that Go's syntax lacks, `unit` returns its
    /// length in nanoseconds.
    pub fn duration(text: &str, unit: fn(&str) -> Option<i64>) -> Option<Value> {
        let nanos = caravel_api::duration::nanoseconds(text, unit).ok()?;
        Some(Value::Duration(TimeDelta::nanoseconds(nanos)))
    }

    /// A field of an object, or an entry of a map.
    pub fn member(&self, name: &str) -> Option<&Value> {
        match self {
            Value::Map(members) | Value::Object(members) | Value::DeviceDomains(members) => {
                members.get(&Key::from(name))
            }
            _ => None,
        }
    }

    pub fn item(&self, at: usize) -> Option<&Value> {
        match self {
            Value::List(items, _) => items.get(at),
            _ => None,
        }
    }

    pub(crate) fn truth(self) -> Result<bool, Failure> {
        match self {
            Value::Bool(truth) => Ok(truth),
            _ => Err(Failure::NoSuchOverload),
        }
    }

    /// The length of the value's string or bytes, for charging the budget. Zero for other values.
    pub(crate) fn byte_length(&self) -> usize {
        match self {
            Value::Text(text) | Value::Url(text) => text.len(),
            Value::Bytes(bytes) => bytes.len(),
            Value::Semver(version) => version.pre.len(),
            _ => 0,
        }
    }

    /// Converts the value to a map key.
    pub(crate) fn key(&self, budget: &mut Budget) -> Result<Key, Failure> {
        budget.spend(self.byte_length())?;
        Ok(match self {
            Value::Bool(inner) => Key::Bool(*inner),
            Value::Int(inner) => Key::Int(*inner),
            Value::Uint(inner) => Key::Uint(*inner),
            Value::Text(inner) => Key::String(inner.clone()),
            _ => return Err(Failure::NoSuchOverload),
        })
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::Text(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::List(..) => "list",
            Value::Map(_) | Value::DeviceDomains(_) => "map",
            Value::Object(_) => "object",
            Value::Optional(_) => "optional_type",
            Value::Type(_) => "type",
            Value::Url(_) => "kubernetes.URL",
            Value::Ip(_) => "net.IP",
            Value::Cidr(_) => "net.CIDR",
            Value::Quantity(_) => "kubernetes.Quantity",
            Value::Format(_) => "kubernetes.NamedFormat",
            Value::Semver(_) => "kubernetes.Semver",
            Value::Authorization(inner) => inner.type_name,
        }
    }

    pub(crate) fn order(&self, other: &Value) -> Option<Ordering> {
        use Value::*;
        match (self, other) {
            (Bool(a), Bool(b)) => a.partial_cmp(b),
            (Int(a), Int(b)) => a.partial_cmp(b),
            (Uint(a), Uint(b)) => a.partial_cmp(b),
            (Double(a), Double(b)) => a.partial_cmp(b),
            (Int(a), Uint(b)) => i128::from(*a).partial_cmp(&i128::from(*b)),
            (Int(a), Double(b)) => (*a as f64).partial_cmp(b),
            (Uint(a), Double(b)) => (*a as f64).partial_cmp(b),
            (Uint(_) | Double(_), Int(_) | Uint(_)) => other.order(self).map(Ordering::reverse),
            (Text(a), Text(b)) => a.partial_cmp(b),
            (Bytes(a), Bytes(b)) => a.partial_cmp(b),
            (Duration(a), Duration(b)) => a.partial_cmp(b),
            (Timestamp(a), Timestamp(b)) => a.partial_cmp(b),
            _ => None,
        }
    }

    /// The ticks for comparing two values, not counting their items or members.
    fn comparison_cost(&self, other: &Value) -> usize {
        2 + self.byte_length().min(other.byte_length()) / COMPARED_BYTES_PER_TICK
    }

    pub(crate) fn compare(&self, other: &Value, budget: &mut Budget) -> Result<Ordering, Failure> {
        budget.spend(self.comparison_cost(other))?;
        self.order(other).ok_or(Failure::NoSuchOverload)
    }

    pub(crate) fn equals(&self, other: &Value, budget: &mut Budget) -> Result<bool, Failure> {
        use Value::*;
        budget.spend(self.comparison_cost(other))?;
        Ok(match (self, other) {
            (List(a, ListKind::Atomic), List(b, _)) if a.len() == b.len() => {
                for (a, b) in a.iter().zip(b.iter()) {
                    if !a.equals(b, budget)? {
                        return Ok(false);
                    }
                }
                true
            }
            (List(a, _), List(b, _)) if a.len() == b.len() => {
                budget.spend(b.len())?;
                let mut unmatched: VecDeque<_> = b.iter().collect();
                for item in a.iter() {
                    match item.position(unmatched.iter().copied(), budget)? {
                        Some(at) => unmatched.remove(at),
                        None => return Ok(false),
                    };
                }
                true
            }
            (Map(a) | Object(a) | DeviceDomains(a), Map(b) | Object(b) | DeviceDomains(b))
                if a.len() == b.len() =>
            {
                for ((a_key, a_value), (b_key, b_value)) in a.iter().zip(b.iter()) {
                    if !Value::of_key(a_key).equals(&Value::of_key(b_key), budget)?
                        || !a_value.equals(b_value, budget)?
                    {
                        return Ok(false);
                    }
                }
                true
            }
            (Optional(Some(a)), Optional(Some(b))) => a.equals(b, budget)?,
            (Null, Null) | (Optional(None), Optional(None)) => true,
            (Type(a), Type(b)) => a == b,
            (Url(a), Url(b)) => a == b,
            (Ip(a), Ip(b)) => a == b,
            (Cidr(a), Cidr(b)) => a == b,
            (Format(a), Format(b)) => a == b,
            (Semver(a), Semver(b)) => a.cmp_precedence(b).is_eq(),
            (Quantity(a), Quantity(b)) => a.nanos() == b.nanos(),
            _ => self.order(other) == Some(Ordering::Equal),
        })
    }

    /// The index of the first item that equals this value.
    pub(crate) fn position<'a>(
        &self,
        items: impl Iterator<Item = &'a Value>,
        budget: &mut Budget,
    ) -> Result<Option<usize>, Failure> {
        for (at, item) in items.enumerate() {
            if self.equals(item, budget)? {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }

    pub(crate) fn of_key(key: &Key) -> Value {
        Value::import(&key.into())
    }

    /// Converts a literal or a function's result from the `cel` crate.
    pub(crate) fn import(value: &cel::Value) -> Value {
        match value {
            cel::Value::Bool(inner) => Value::Bool(*inner),
            cel::Value::Int(inner) => Value::Int(*inner),
            cel::Value::UInt(inner) => Value::Uint(*inner),
            cel::Value::Float(inner) => Value::Double(*inner),
            cel::Value::String(inner) => Value::Text(inner.clone()),
            cel::Value::Bytes(inner) => Value::Bytes(inner.clone()),
            cel::Value::Duration(inner) => Value::Duration(*inner),
            cel::Value::Timestamp(inner) => Value::Timestamp(*inner),
            cel::Value::List(items) => Value::list(items.iter().map(Value::import)),
            _ => Value::Null,
        }
    }

    /// Converts an argument for a function of the `cel` crate, which needs a deep copy.
    pub(crate) fn export(&self, budget: &mut Budget) -> Result<cel::Value, Failure> {
        budget.spend(COST_UNIT + self.byte_length())?;
        Ok(match self {
            Value::Null => cel::Value::Null,
            Value::Bool(inner) => cel::Value::Bool(*inner),
            Value::Int(inner) => cel::Value::Int(*inner),
            Value::Uint(inner) => cel::Value::UInt(*inner),
            Value::Double(inner) => cel::Value::Float(*inner),
            Value::Text(inner) => cel::Value::String(inner.clone()),
            Value::Bytes(inner) => cel::Value::Bytes(inner.clone()),
            Value::Duration(inner) => cel::Value::Duration(*inner),
            Value::Timestamp(inner) => cel::Value::Timestamp(*inner),
            Value::Type(name) => (*name).into(),
            Value::List(items, _) => {
                budget.spend(items.len() * 4 * COST_UNIT)?;
                items
                    .iter()
                    .map(|item| item.export(budget))
                    .collect::<Result<Vec<_>, _>>()?
                    .into()
            }
            Value::Map(members) | Value::Object(members) | Value::DeviceDomains(members) => {
                budget.spend(members.len() * 10 * COST_UNIT)?;
                let members = members.iter().map(|(key, value)| {
                    Ok((Value::of_key(key).key(budget)?, value.export(budget)?))
                });
                members.collect::<Result<HashMap<_, _>, Failure>>()?.into()
            }
            _ => return Err(Failure::NoSuchOverload),
        })
    }
}
