//! Parses ingress-nginx's canary annotations, and decides which requests a canary Ingress gets in
//! place of the main one. A header decides first, then a cookie, then the weight.

use std::sync::Arc;

use caravel_gateway::pattern::{CpuBudget, Search, SearchError};
use http::HeaderName;

use super::given::AnnotationReader;
use crate::options::template::Variables;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Canary {
    header: Option<HeaderName>,
    value: Option<Box<str>>,
    pattern: Option<Arc<Search>>,
    cookie: Option<Box<str>>,
    weight: u32,
    total: u32,
}

impl Canary {
    /// Returns `None` if the Ingress is not a canary.
    pub(super) fn read(annotations: &mut AnnotationReader<'_>) -> Option<Self> {
        if annotations.flag("canary") != Some(true) {
            let names = [
                "canary-by-header",
                "canary-by-header-value",
                "canary-by-header-pattern",
                "canary-by-cookie",
                "canary-weight",
                "canary-weight-total",
            ];
            // Report any of these annotations that is set although the Ingress is not a canary.
            annotations.reject_dependents(&names, "needs canary: \"true\"");
            return None;
        }
        Some(Self {
            header: annotations.read("canary-by-header", |name| {
                name.parse().map_err(|_| "is not a header's name")
            }),
            value: annotations.read("canary-by-header-value", |value| Ok(value.into())),
            pattern: annotations.read("canary-by-header-pattern", |text| match text.len() {
                ..=1024 => Search::new(text)
                    .map(Arc::new)
                    .map_err(SearchError::message),
                _ => Err("has more than 1,024 bytes"),
            }),
            cookie: annotations.read("canary-by-cookie", |name| Ok(name.into())),
            weight: annotations.number("canary-weight").unwrap_or_default(),
            total: annotations
                .number("canary-weight-total")
                .unwrap_or_default()
                .max(100),
        })
    }

    /// Whether the canary gets this request. `random` is a random number for the weighted choice.
    pub fn takes(&self, request: &Variables<'_>, random: u64) -> bool {
        // The header decides nothing (`None`) unless it matches or says `always` or `never`.
        let header = self.header.as_ref().and_then(|name| request.header(name));
        let by_header = header.and_then(|header| match (&self.value, &self.pattern) {
            (Some(value), _) => (**value == *header).then_some(true),
            (None, Some(pattern)) => {
                let groups = pattern.captures(header.as_bytes(), &mut CpuBudget::default());
                let is_match = matches!(groups, Ok(Some(_)));
                is_match.then_some(true)
            }
            (None, None) => always_or_never(header),
        });
        let by_cookie = || always_or_never(request.cookie(self.cookie.as_ref()?)?);
        let by_weight = random % u64::from(self.total) < u64::from(self.weight);
        by_header.or_else(by_cookie).unwrap_or(by_weight)
    }
}

fn always_or_never(value: &str) -> Option<bool> {
    matches!(value, "always" | "never").then(|| value == "always")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::given::NGINX;

    #[test]
    fn the_header_decides_first_then_the_cookie_then_the_weight() {
        // The canary has a header, a cookie and a weight of 20. Columns: one more `canary-`
        // annotation and its value, the request's header and cookie, and the canary's share of
        // 1,000 requests.
        for (name, value, header, cookie, expected) in [
            // Without `always` or `never`, the weight decides: 20 of 100, and 20 of 1,000.
            ("weight-total", "", "", "", 200),
            ("weight-total", "1000", "other", "c=other", 20),
            // The header overrides the cookie, and the cookie overrides the weight.
            ("weight-total", "0", "always", "c=never", 1000),
            ("weight-total", "", "never", "c=always", 0),
            ("weight-total", "", "", "a=b; c=always", 1000),
            // With a value or a pattern, only a match counts, and `never` means nothing.
            ("by-header-value", "beta", "beta", "c=never", 1000),
            ("by-header-value", "beta", "never", "", 200),
            ("by-header-pattern", "b.ta|x", "a beta", "", 1000),
            ("by-header-pattern", "^b.ta", "a beta", "c=never", 0),
        ] {
            let all = [
                ("by-header", "H"),
                ("by-cookie", "c"),
                ("weight", "20"),
                (name, value),
            ];
            let all = all.map(|(name, value)| (format!("{NGINX}canary-{name}"), value.to_owned()));
            let all = all
                .into_iter()
                .chain([(format!("{NGINX}canary"), "true".into())])
                .collect();
            let canary = Canary::read(&mut AnnotationReader::new(&all)).unwrap();
            let request = http::Request::get("/")
                .header("h", header)
                .header("cookie", cookie);
            let head = request.body(()).unwrap().into_parts().0;
            let taken = (0..1000).filter(|random| canary.takes(&Variables::of(&head), *random));
            assert_eq!(taken.count(), expected, "{name}={value} {header} {cookie}");
        }
    }
}
