//! Reads the annotations of ingress-nginx by name, and records whether each was accepted.

use std::collections::BTreeMap;

pub(crate) const NGINX: &str = "nginx.ingress.kubernetes.io/";

/// The error is a phrase, such as "is not a host", that follows the annotation's value in a
/// message.
pub(super) type Parsed<T> = Result<T, &'static str>;

pub(super) struct AnnotationReader<'a> {
    all: &'a BTreeMap<String, String>,
    /// The result for each annotation that was read, by its name without the prefix.
    pub outcomes: BTreeMap<&'static str, Parsed<()>>,
}

impl<'a> AnnotationReader<'a> {
    pub fn new(all: &'a BTreeMap<String, String>) -> Self {
        let outcomes = BTreeMap::new();
        Self { all, outcomes }
    }

    pub fn text(&self, name: &str) -> Option<&'a str> {
        Some(self.all.get(&format!("{NGINX}{name}"))?.trim())
    }

    /// Parses an annotation and records the result. Returns `None` if it is absent, empty or
    /// invalid.
    pub fn read<T>(
        &mut self,
        name: &'static str,
        parse: impl FnOnce(&'a str) -> Parsed<T>,
    ) -> Option<T> {
        let value = self.text(name)?;
        self.outcomes.insert(name, Ok(()));
        if value.is_empty() {
            return None;
        }
        parse(value).inspect_err(|why| self.reject(name, why)).ok()
    }

    pub fn flag(&mut self, name: &'static str) -> Option<bool> {
        self.read(name, |value| boolean(value).ok_or("is not true or false"))
    }

    pub fn number(&mut self, name: &'static str) -> Option<u32> {
        self.read(name, |value| {
            value.parse().map_err(|_| "is not a whole number")
        })
    }

    pub fn reject(&mut self, name: &'static str, why: &'static str) {
        self.outcomes.insert(name, Err(why));
    }

    /// Rejects each annotation in `names` that is set, unless its value is `off` or false. Call
    /// this when these annotations depend on another one that is missing.
    pub fn reject_dependents(&mut self, names: &[&'static str], why: &'static str) {
        for name in names {
            self.read(name, |value| {
                let is_off = value == "off" || boolean(value) == Some(false);
                if is_off { Ok(()) } else { Err(why) }
            });
        }
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(super) fn boolean(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Parses a comma-separated list of IP addresses and CIDRs.
pub(super) fn ranges(value: &str) -> Parsed<Vec<ipnet::IpNet>> {
    const MAX_RANGES: usize = 4096;
    let range = |text: &str| {
        let address = || text.parse::<std::net::IpAddr>().map(ipnet::IpNet::from);
        text.parse().or_else(|_| address()).ok()
    };
    let listed = value
        .split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty());
    let ranges: Option<Vec<_>> = listed.take(MAX_RANGES + 1).map(range).collect();
    ranges
        .filter(|all| all.len() <= MAX_RANGES && (value.is_empty() || !all.is_empty()))
        .ok_or("is not a list of up to 4,096 addresses and CIDRs")
}
