//! Finds the paraphrases that the section "Words" of `STYLE.md` forbids.
//!
//! Only the phrases that have no legitimate use are listed. Others, such as "ask" and "end", need a
//! reader's judgement.

/// Each forbidden phrase, and the standard term that replaces it.
const PARAPHRASES: &[(&str, &str)] = &[
    ("server that leads", "leader"),
    ("who leads", "leader"),
    ("processor time", "CPU time"),
    ("sealed", "encrypted"),
    ("a look", "a check"),
    ("second look", "second check"),
    ("lies in", "is stored in"),
    ("lie in", "are stored in"),
    ("makes way", "is evicted"),
    ("make way", "are evicted"),
];

/// Returns advice if a line of prose has a forbidden phrase. Text in backticks is not checked.
pub fn paraphrase(line: &str) -> Option<String> {
    let prose = Vec::from_iter(line.split('`').step_by(2)).join("`");
    let is_separator = |letter: char| !letter.is_alphanumeric() && !matches!(letter, '`' | '-');
    let words = Vec::from_iter(prose.split(is_separator).filter(|word| !word.is_empty()));
    let padded = format!(" {} ", words.join(" "));
    let mut all = PARAPHRASES.iter();
    let (phrase, term) = all.find(|(phrase, _)| padded.contains(&format!(" {phrase} ")))?;
    Some(format!("write \"{term}\" instead of \"{phrase}\""))
}

/// Returns the line number (from 1) and the advice for each comment in Rust source that has a
/// forbidden phrase, or that starts with "What" or "Who" instead of naming its subject.
pub fn in_comments(source: &str) -> Vec<(usize, String)> {
    let mut findings = Vec::new();
    let mut is_in_comment = false;
    for (index, line) in source.lines().enumerate() {
        let comment = line.trim_start().strip_prefix("//");
        let is_first_line = !std::mem::replace(&mut is_in_comment, comment.is_some());
        let Some(text) = comment.map(|text| text.trim_start_matches(['/', '!', ' '])) else {
            continue;
        };
        if is_first_line && (text.starts_with("What ") || text.starts_with("Who ")) {
            findings.push((index + 1, "start with a noun or a verb".to_owned()));
        }
        findings.extend(paraphrase(text).map(|advice| (index + 1, advice)));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::in_comments;

    #[test]
    fn only_comments_with_a_paraphrase_or_without_a_subject_are_found() {
        for (source, is_found) in [
            ("/// The key is sealed.", true),
            ("// Counts processor time, in seconds.", true),
            ("//! What a node keeps.", true),
            ("// A first sentence.\n// What follows is a second.", false),
            ("// Takes a lookup table, and applies in order.", false),
            ("// Calls `a look`, as sealed-secrets does.", false),
            ("let sealed = true;", false),
        ] {
            assert_eq!(!in_comments(source).is_empty(), is_found, "{source}");
        }
    }
}
