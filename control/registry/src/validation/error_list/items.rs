//! Validation helpers that many kinds use, for list sizes, duplicates and names. Each adds its
//! errors to an [`ErrorList`]. The argument `at` is the path of the field that is validated.

use std::collections::BTreeSet;

use super::{ErrorList, FieldPath};
use crate::validation::names::{self, Problems};

impl ErrorList {
    /// Checks each item of a list. A list with more than `max` items is rejected as a whole, and
    /// its items are not checked.
    pub fn validate_bounded_list<T>(
        &mut self,
        at: &FieldPath,
        list: &Option<Vec<T>>,
        max: usize,
        mut check: impl FnMut(&mut ErrorList, &T, &FieldPath),
    ) {
        let list = list.as_deref().unwrap_or_default();
        if list.len() > max {
            return self.too_many(at, list.len(), max);
        }
        for (index, item) in list.iter().enumerate() {
            check(self, item, &at.index(index));
        }
    }

    /// Reports each list item that has the same key as an earlier item.
    pub fn no_duplicates<'a>(&mut self, at: &FieldPath, keys: impl Iterator<Item = &'a String>) {
        let mut seen = BTreeSet::new();
        for (index, key) in keys.enumerate() {
            if !seen.insert(key) {
                self.duplicate(&at.index(index), key.as_str());
            }
        }
    }

    /// Reports an error unless the name is set and valid. `rule` returns one message for each
    /// problem of a name.
    pub fn required_name(&mut self, at: &FieldPath, name: &str, rule: fn(&str) -> Problems) {
        match name {
            "" => self.required(at, ""),
            _ => self.report_problems(at, name, rule(name)),
        }
    }

    /// Validates the name of a CSI or DRA driver.
    pub fn driver_name(&mut self, at: &FieldPath, name: &str) {
        self.at_most_bytes(at, name, 63);
        self.required_name(at, name, |name| names::dns_subdomain(&name.to_lowercase()));
    }

    pub fn at_most_bytes(&mut self, at: &FieldPath, text: &str, max: usize) {
        if text.len() > max {
            self.too_long(at, max);
        }
    }
}
