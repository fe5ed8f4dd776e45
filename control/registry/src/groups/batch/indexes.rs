//! Parses sets of Job completion indexes, such as `0,3-5,9`. The indexes must be increasing.
//!
//! Follows `validateIndexesFormat` of `pkg/apis/batch/validation`.

/// Returns the first and last index of each interval. It fails if the text is malformed, or an
/// index is not below `completions`.
pub(crate) fn parse(text: &str, completions: i32) -> Result<Vec<(i32, i32)>, String> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let mut intervals: Vec<(i32, i32)> = Vec::new();
    for part in text.split(',') {
        let (first, last) = interval(part, completions)?;
        if let Some((_, previous)) = intervals.last()
            && *previous >= first
        {
            return Err(order_error(*previous, first));
        }
        intervals.push((first, last));
    }
    Ok(intervals)
}

pub fn count(intervals: &[(i32, i32)]) -> i32 {
    intervals.iter().map(|(first, last)| last - first + 1).sum()
}

/// Returns the lowest index that is in both sets.
pub fn common(one: &[(i32, i32)], other: &[(i32, i32)]) -> Option<i32> {
    let (mut one, mut other) = (one.iter().peekable(), other.iter().peekable());
    while let (Some(&&(one_first, one_last)), Some(&&(other_first, other_last))) =
        (one.peek(), other.peek())
    {
        if one_first <= other_last && other_first <= one_last {
            return Some(one_first.max(other_first));
        }
        // The intervals are sorted, so the earlier of the two cannot overlap any later one.
        if one_first <= other_first {
            one.next();
        } else {
            other.next();
        }
    }
    None
}

fn interval(text: &str, completions: i32) -> Result<(i32, i32), String> {
    let index = |text: &str| {
        let index = text
            .parse::<i64>()
            .map_err(|_| format!("cannot convert string to integer for index: {text:?}"))?;
        i32::try_from(index)
            .ok()
            .filter(|index| *index < completions)
            .ok_or_else(|| format!("too large index: {text:?}"))
    };
    match text.split('-').collect::<Vec<_>>()[..] {
        [only] => index(only).map(|index| (index, index)),
        [first, last] => match (index(first)?, index(last)?) {
            (first, last) if first >= last => Err(order_error(first, last)),
            both => Ok(both),
        },
        _ => Err(format!(
            "the fragment {text:?} violates the requirement that an index interval can have at most two parts separated by '-'"
        )),
    }
}

fn order_error(previous: i32, current: i32) -> String {
    format!("non-increasing order, previous: {previous}, current: {current}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_of_indexes() {
        for (text, want) in [
            ("", Ok(0)),
            ("0,2-4,9", Ok(5)),
            ("1,1", Err("non-increasing order, previous: 1, current: 1")),
            ("4-2", Err("non-increasing order, previous: 4, current: 2")),
            ("10", Err("too large index: \"10\"")),
            (
                "a",
                Err("cannot convert string to integer for index: \"a\""),
            ),
            ("1-2-3", Err("the fragment \"1-2-3\" violates")),
        ] {
            match (parse(text, 10), want) {
                (Ok(intervals), Ok(want)) => assert_eq!(count(&intervals), want, "{text}"),
                (Err(why), Err(want)) => assert!(why.starts_with(want), "{text}: {why}"),
                (got, _) => panic!("{text}: {got:?}"),
            }
        }
        assert_eq!(common(&[(0, 2), (5, 9)], &[(3, 4), (7, 7)]), Some(7));
        assert_eq!(common(&[(0, 2), (5, 9)], &[(3, 4)]), None);
    }
}
