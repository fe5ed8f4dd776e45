//! The rule that a request has matched.

use caravel_gateway::pattern::Work;
use http::StatusCode;

use crate::options::{Rewritten, escaped_in_path};
use crate::path::normalized;
use crate::path_pattern::Refusal;
use crate::rules::{Backend, Item, Kind, Rules};
use crate::template::Variables;

#[derive(Clone, Copy)]
pub struct Route<'a> {
    pub backend: &'a Backend,
    /// With one, the request must not be served.
    pub refusal: Option<Refusal>,
    pub(crate) item: &'a Item,
}

impl<'a> Route<'a> {
    pub(crate) fn new(rules: &'a Rules, item: &'a Item) -> Option<Self> {
        let backend = rules.backends.get(item.kind.backend()?)?;
        Some(Self {
            backend,
            refusal: None,
            item,
        })
    }

    /// The rule's path, or the literal segments of its expression. Empty for `/` and for a default backend.
    pub fn path(&self) -> &'a str {
        self.item.path().unwrap_or_default()
    }

    pub fn has_host(&self) -> bool {
        !self.item.host.is_empty()
    }

    /// The status and the URL if `app-root` or a redirect answers the request that matched. No backend may get it then.
    ///
    /// # Errors
    /// The match or the URL is too large.
    pub fn redirect(
        &self,
        request: &Variables<'_>,
    ) -> Result<Option<(StatusCode, String)>, Refusal> {
        let Some(features) = &self.backend.options.features else {
            return Ok(None);
        };
        // As it was matched: `//` can reach the rule that `app-root` adds for `/`.
        let path = normalized(request.head.uri.path());
        if let Some(root) = features.app_root.as_ref().filter(|_| *path == *b"/") {
            let url = format!("{}://{}{root}", request.scheme(), request.authority);
            return Ok(Some((StatusCode::FOUND, url)));
        }
        let Some(redirect) = &features.redirect else {
            return Ok(None);
        };
        let groups = match &self.item.kind {
            Kind::Pattern(pattern, _) => pattern.captures(&path, &mut Work::default())?,
            _ => None,
        };
        let groups = escaped_in_path(&groups.unwrap_or_default());
        let url = redirect.url.expand(request, &groups);
        Ok(Some((redirect.status, url.ok_or(Refusal::TooCostly)?)))
    }

    /// What `rewrite-target` makes of the request that matched. `None` leaves it as it is.
    ///
    /// # Errors
    /// The match or the result is too large.
    pub fn rewrite(&self, request: &Variables<'_>) -> Result<Option<Rewritten>, Refusal> {
        let rewrite = self
            .backend
            .options
            .features
            .as_ref()
            .and_then(|it| it.rewrite.as_ref());
        let (Some(rewrite), Kind::Pattern(pattern, _)) = (rewrite, &self.item.kind) else {
            return Ok(None);
        };
        if rewrite.text == pattern.text {
            return Ok(None);
        }
        let path = normalized(request.head.uri.path());
        let groups = pattern
            .captures(&path, &mut Work::default())?
            .unwrap_or_default();
        rewrite
            .apply(request, &groups)
            .map(Some)
            .ok_or(Refusal::TooCostly)
    }
}
