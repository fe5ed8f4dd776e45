//! Tests the normalization of request paths. `resolved` removes dot segments, `normal` gives the
//! canonical spelling, and `other_readings` lists how else a backend might interpret a path.

use super::*;

#[test]
fn dot_segments_are_resolved_or_refused() {
    // Each case is the path as sent, and the resolved path or `None` if it is refused.
    #[rustfmt::skip] // a table
    let cases = [
        ("//%61/.b/..c/.../;..", Some("//%61/.b/..c/.../;..")), ("/debian/./Packages", Some("/debian/Packages")),
        ("/a/%2E%2e/%62//c", Some("/%62//c")), ("/a//../b", Some("/b")), ("/a/b/..", Some("/a/")), ("/.", Some("/")),
        // The first two leave the root. The others have a dot segment that only some backends see.
        ("/a/../..", None), ("//..", None), ("/a/..;/b", None), ("/a/..%2fb", None), ("/a\\..\\b", None), ("/a%5c.", None),
    ];
    for (sent, expected) in cases {
        assert_eq!(resolved(sent).ok().as_deref(), expected, "{sent}");
    }
}

#[test]
fn a_path_has_one_normal_form_and_few_other_readings() {
    // Columns: the path as sent, its normal form, and its other interpretations, separated by
    // spaces.
    for (sent, expected, others) in [
        ("//%61dmin///%7e%3a", "/admin/~:", ""),
        ("/bü %c3%bc", "/b%C3%BC%20%C3%BC", ""),
        // Nothing is decoded twice, and a stray `%` is escaped.
        ("/%2561%%32F%3f%", "/%2561%252F%3F%25", ""),
        // A backend may take `%2F` or `\` for a slash, and may strip `;parameters`.
        ("/%2fadmin", "/%2Fadmin", "/admin"),
        ("/;a/admin%3Bb/c", "/;a/admin;b/c", "/admin/c"),
        ("/;a%5cb/c", "/;a\\b/c", "/c /;a/b/c /b/c"),
    ] {
        assert_eq!(normal(sent), expected);
        assert_eq!(other_readings(expected).join(" "), others);
    }
    assert!(matches!(normal("/a/b.c"), Cow::Borrowed(_)));
}

#[test]
fn normalization_preserves_the_meaning_of_every_short_path() {
    let pieces = ["/", ".", "%2e", "%2f", "\\", ";", "%", "é"];
    // Try every sequence of five pieces. Each group of three bits selects one piece.
    for number in 0..1_usize << 15 {
        let chosen = (0..5).map(|position| pieces[(number >> (3 * position)) & 7]);
        let sent = format!("/a/{}", String::from_iter(chosen));
        let Ok(path) = resolved(&sent) else { continue };
        let normal_path = normal(&path);
        // Both spellings are equal after percent-decoding.
        assert_eq!(decoded(&normal_path), decoded(&path), "{sent}");
        // Every interpretation is already normalized, and has no dot segments.
        for interpretation in other_readings(&normal_path)
            .iter()
            .map(String::as_str)
            .chain([&*normal_path])
        {
            assert_eq!(normal(interpretation), interpretation, "{sent}");
            assert!(
                matches!(resolved(interpretation), Ok(Cow::Borrowed(_))),
                "{sent}"
            );
        }
        // `prefix_len` finds where a prefix of the normal form ends in `path`. What follows must
        // normalize to the rest of the normal form.
        for (end, _) in normal_path
            .match_indices('/')
            .chain([(normal_path.len(), "")])
        {
            assert_eq!(
                normal(&path[prefix_len(&path, &normal_path[..end])..]),
                normal_path[end..],
                "{sent}"
            );
        }
    }
}
