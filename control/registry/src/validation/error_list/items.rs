//! Checks that many kinds share: list sizes, duplicates, and names.

use std::collections::BTreeSet;

use super::{At, ErrorList};
use crate::validation::names::{self, Problems};

impl ErrorList {
    /// Checks each item of a list. A list with more than `max` items is rejected without checking
    /// them.
    pub fn bounded<T>(
        &mut self,
        at: &At,
        list: &Option<Vec<T>>,
        max: usize,
        mut check: impl FnMut(&mut ErrorList, &T, &At),
    ) {
        let list = list.as_deref().unwrap_or_default();
        if list.len() > max {
            return self.too_many(at, list.len(), max);
        }
        for (index, item) in list.iter().enumerate() {
            check(self, item, &at.index(index));
        }
    }

    /// Reports each item of a list whose key an earlier item has.
    pub fn no_duplicates<'a>(&mut self, at: &At, keys: impl Iterator<Item = &'a String>) {
        let mut seen = BTreeSet::new();
        for (index, key) in keys.enumerate() {
            if !seen.insert(key) {
                self.duplicate(&at.index(index), key.as_str());
            }
        }
    }

    /// Reports an error unless the name is set and follows `rule`.
    pub fn required_name(&mut self, at: &At, name: &str, rule: fn(&str) -> Problems) {
        match name {
            "" => self.required(at, ""),
            _ => self.faults(at, name, rule(name)),
        }
    }

    /// Validates the name of a CSI or DRA driver.
    pub fn driver_name(&mut self, at: &At, name: &str) {
        self.at_most_bytes(at, name, 63);
        self.required_name(at, name, |name| names::dns_subdomain(&name.to_lowercase()));
    }

    pub fn at_most_bytes(&mut self, at: &At, text: &str, max: usize) {
        if text.len() > max {
            self.too_long(at, max);
        }
    }
}
