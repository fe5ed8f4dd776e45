//! Charges the CEL budget for compiling a regular expression that an ordinary user (a *tenant*)
//! supplies. Parsing is charged in advance, by an estimate from the pattern's text. The automaton
//! is charged after it is built, by its size.
//!
//! Costs are in *ticks*, and one unit of CEL cost is [`COST_UNIT`] ticks.

use std::convert::Infallible;

use regex_syntax::ast::{self, ClassSetBinaryOp, ClassSetItem, Visitor};

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::pattern;

const TICKS_PER_BYTE: usize = 50 * COST_UNIT;
/// The cost of looking up and merging a Unicode class.
const TICKS_PER_CLASS: usize = 1_000 * COST_UNIT;
/// The cost of case-folding a *wide* class, such as `\S` or a large range. Folding visits each of
/// up to a million characters, and that work does not show in the automaton's size.
const TICKS_PER_FOLDED_CLASS: usize = 400_000 * COST_UNIT;
const COMPILED_BYTES_PER_TICK: usize = 2;

/// Charges for a pattern at its first use under `budget`. It is charged even if it is cached, so
/// that an expression's result does not depend on the cache.
///
/// `is_literal` means that the pattern is written in the expression, and not computed from data.
/// Literals in CRDs and admission policies are free, because their size is limited when they are
/// stored. Literals in device selectors are charged (`charges_literals`), as tenants write them.
pub(crate) fn charge(text: &str, is_literal: bool, budget: &mut Budget) -> Result<(), Failure> {
    if (is_literal && !budget.charges_literals) || budget.patterns.contains(text) {
        return Ok(());
    }
    // A computed pattern counts against both the limit for one expression and the total limit for
    // one object. A literal counts only against the total.
    let spend = if is_literal {
        Budget::spend_total_only
    } else {
        Budget::spend
    };
    // Fail if the patterns that were used so far are already too large in total.
    budget.patterns.check_total_size().map_err(Failure::of)?;
    // Charge for parsing, from the text alone.
    spend(budget, text.len() * TICKS_PER_BYTE)?;
    let unicode_ticks = count(text, &[r"\p", r"\P"]) * TICKS_PER_CLASS;
    let folding_ticks = folded_classes(text, &[]) * TICKS_PER_FOLDED_CLASS;
    budget.spend_total_only(unicode_ticks + folding_ticks)?;
    // Compile the pattern, and charge for the size of its automaton.
    spend(
        budget,
        pattern::compiled_for_tenant(text).size / COMPILED_BYTES_PER_TICK,
    )
}

fn count(text: &str, parts: &[&str]) -> usize {
    parts.iter().map(|part| text.matches(part).count()).sum()
}

/// An upper bound on the wide character classes that must be case-folded. `also_wide` lists further
/// escapes that count as wide.
///
/// The result is 0 unless the pattern has the flag `i` and a wide class. Otherwise it is the number
/// of wide classes, plus the number of nested classes and set operations. For example,
/// `(?i)[a\S]` gives 1, and `(?i)[a[a[a\S]]]` gives 3.
pub fn folded_classes(text: &str, also_wide: &[&str]) -> usize {
    if !ignores_case(text) {
        return 0;
    }
    let escapes = [
        r"\p", r"\P", r"\D", r"\S", r"\W", r"\x", r"\u", r"\U", "[:^",
    ];
    let wide = non_ascii_ranges(text) + count(text, &escapes) + count(text, also_wide);
    if wide == 0 {
        return 0;
    }
    let Ok(tree) = ast::parse::Parser::new().parse(text) else {
        return wide;
    };
    let Ok(refolds) = ast::visit(&tree, Refolds(0));
    wide + refolds
}

/// Whether a group such as `(?i)` or `(?mi:...)` has the flag `i`.
fn ignores_case(text: &str) -> bool {
    text.split("(?").skip(1).any(|group| {
        let mut flags = group
            .chars()
            .take_while(|flag| !matches!(flag, ':' | ')' | '<'));
        flags.any(|flag| flag == 'i')
    })
}

/// An upper bound on the ranges that end in a non-ASCII character, such as `a-é`.
fn non_ascii_ranges(text: &str) -> usize {
    let after_dashes = text.split('-').skip(1);
    after_dashes
        .filter(|rest| {
            // The character may be preceded by a backslash, so look at the second byte too.
            let mut range_end = rest.trim_start().bytes().take(2);
            range_end.any(|byte| !byte.is_ascii())
        })
        .count()
}

/// Counts nested classes and set operations. Each of them folds the case of its contents again.
struct Refolds(usize);

impl Visitor for Refolds {
    type Output = usize;
    type Err = Infallible;

    fn finish(self) -> Result<usize, Infallible> {
        Ok(self.0)
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        self.0 += usize::from(matches!(item, ClassSetItem::Bracketed(_)));
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), Infallible> {
        self.0 += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_classes_are_folded_at_each_level() {
        for (text, folds) in [
            (r"(?i)[a\S][b][c]", 1),
            (r"(?i)[a[a[a\S]]]", 3),
            // A `]` directly after `[` is an ordinary character, so the nesting is the same.
            (r"(?i)[]a[]a[]a\S]]]", 3),
            (r"(?i)[a[a[a]]]", 0),
            (r"[a[a[a\S]]]", 0),
        ] {
            assert_eq!(folded_classes(text, &[]), folds, "{text}");
        }
    }

    #[test]
    fn regex_case_folding_is_charged_to_the_cost_budget_before_compilation() {
        for (class, is_costly) in [
            ("[a-z]", false),
            (r"[\x{0}-\x{10FFFF}]", true),
            ("[ -\u{10FFFF}]", true),
            (r"[\Wa]", true),
            ("[[:^alpha:]a]", true),
            (r"\p{Any}", true),
        ] {
            for flags in ["(?i)", "(?s:)(?mi)"] {
                let text = format!("{flags}{}", class.repeat(100));
                let charged = charge(&text, false, &mut Budget::default());
                assert_eq!(charged.is_err(), is_costly, "{flags}{class}");
            }
        }
        assert_eq!(
            charge(r"(?i)^\pL+\S*$", false, &mut Budget::default()),
            Ok(())
        );
    }
}
