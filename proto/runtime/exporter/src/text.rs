//! Writes Prometheus' text format, for series that are computed at each scrape and kept in no
//! registry.
//!
//! `prometheus::TextEncoder` is not used, because it allocates every label of every sample, and
//! cannot write `untyped` families.

use std::fmt::{Display, Write as _};

/// Writes the header of a family, all of whose samples must follow directly. `kind` is `counter`,
/// `gauge` or `untyped`.
pub fn family(out: &mut String, name: &str, kind: &str, help: impl Display) {
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

/// Formats labels as `,name="value"` each, with the values escaped.
pub fn labels(pairs: &[(&str, &str)]) -> String {
    let mut out = String::new();
    for (name, value) in pairs {
        let value = value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n");
        let _ = write!(out, ",{name}=\"{value}\"");
    }
    out
}
