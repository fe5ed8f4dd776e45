//! Inspects an image's tag, for the default `imagePullPolicy`.
//!
//! Follows `pkg/util/parsers`: no tag and no digest means `latest`.

/// Whether the reference has no digest, and its tag is `latest` or absent.
pub fn is_latest(image: &str) -> bool {
    if image.is_empty() || image.contains('@') {
        return false;
    }
    // A colon before the last slash belongs to a registry's port.
    let name = image.rsplit_once('/').map_or(image, |(_, name)| name);
    name.split_once(':').is_none_or(|(_, tag)| tag == "latest")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags() {
        for (image, want) in [
            ("", false),
            ("nginx", true),
            ("nginx:latest", true),
            ("nginx:1.9", false),
            ("host:5000/nginx", true),
            ("host:5000/a/nginx:2", false),
            ("nginx@sha256:00", false),
            ("nginx:latest@sha256:00", false),
        ] {
            assert_eq!(is_latest(image), want, "{image}");
        }
    }
}
