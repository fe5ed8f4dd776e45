//! Validation that many kinds share: names, labels, quantities and conditions, and the list of field errors.

pub(crate) mod conditions;
pub(crate) mod difference;
pub(crate) mod error_list;
pub(crate) mod labels;
pub(crate) mod names;
pub(crate) mod node_labels;
pub(crate) mod quantities;
