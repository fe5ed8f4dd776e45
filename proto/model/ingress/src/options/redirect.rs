//! Parses ingress-nginx's annotations `permanent-redirect` and `temporal-redirect`. A redirected
//! request never reaches the backend, so the proxy treats a redirect as an access restriction.

use http::StatusCode;

use super::given::{AnnotationReader, Parsed};
use crate::options::template::Template;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Redirect {
    pub(crate) status: StatusCode,
    pub(crate) url: Template,
}

impl Redirect {
    /// If both redirects are set, the temporal redirect wins.
    pub(super) fn read(annotations: &mut AnnotationReader<'_>) -> Option<Self> {
        let mut read = |url_annotation, code_annotation, default| {
            let status = annotations
                .read(code_annotation, parse_status)
                .unwrap_or(default);
            annotations
                .read(url_annotation, parse_url)
                .map(|url| Self { status, url })
        };
        let temporal = read(
            "temporal-redirect",
            "temporal-redirect-code",
            StatusCode::FOUND,
        );
        let permanent = read(
            "permanent-redirect",
            "permanent-redirect-code",
            StatusCode::MOVED_PERMANENTLY,
        );
        temporal.or(permanent)
    }
}

fn parse_status(text: &str) -> Parsed<StatusCode> {
    let status = text.parse::<StatusCode>().ok();
    status
        .filter(|status| (300..=308).contains(&status.as_u16()))
        .ok_or("is not a status from 300 to 308")
}

fn parse_url(text: &str) -> Parsed<Template> {
    let starts = ["http://", "https://", "$scheme://", "/"];
    if !starts.iter().any(|start| text.starts_with(start)) {
        return Err("is not a URL or a path");
    }
    Template::parse(text)
}
