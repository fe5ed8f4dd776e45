//! The ways in which a backend may read a request's path. An access rule has to hold for each of them.

use std::borrow::Cow;

/// As nginx matches it: decoded, and without repeated slashes.
pub fn normalized(path: &str) -> Cow<'_, [u8]> {
    if !path.contains('%') && !path.contains("//") {
        return path.as_bytes().into();
    }
    let mut bytes = Vec::from_iter(percent_encoding::percent_decode_str(path));
    bytes.dedup_by(|one, other| (*one, *other) == (b'/', b'/'));
    bytes.into()
}

/// The other readings: normalized, and also with `\` as `/` and without `;parameters`, as IIS and Tomcat read it.
pub fn other_spellings(path: &str) -> Vec<String> {
    if !path.bytes().any(|byte| matches!(byte, b'%' | b';' | b'\\')) && !path.contains("//") {
        return Vec::new();
    }
    let text = |path: &str| String::from_utf8_lossy(&normalized(path)).into_owned();
    let bare = |path: &str| {
        let segments = path.split(['/', '\\']);
        let names = segments.map(|segment| segment.split(';').next().unwrap_or_default());
        Vec::from_iter(names).join("/")
    };
    let decoded = text(path);
    let mut all = vec![text(&bare(path)), text(&bare(&decoded)), decoded];
    all.dedup();
    all.retain(|other| other != path);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_of_a_path() {
        for (path, expected) in [
            ("/admin/a", &[][..]),
            ("/%61dmin", &["/admin"]),
            ("//admin///a", &["/admin/a"]),
            ("/%2Fadmin%2f%ff", &["/admin/\u{fffd}"]),
            ("/;a/admin;b=c/d", &["/admin/d"]),
            ("/admin%5Ca", &["/admin\\a", "/admin/a", "/admin\\a"]),
        ] {
            assert_eq!(other_spellings(path), expected, "{path}");
        }
    }
}
