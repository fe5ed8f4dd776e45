//! `Route`, the Ingress rule that a request has matched.

use super::Table;
use crate::options::path_pattern::Refusal;
use crate::rules::{ANY, Backend, Item, Rules};

#[derive(Clone, Copy)]
pub struct Route<'a> {
    /// The backend. Its `service` is empty if the proxy itself responds to every request, with
    /// [`Route::answer`].
    pub backend: &'a Backend,
    /// Why the request must be refused, if it must.
    pub refusal: Option<Refusal>,
    pub(super) table: &'a Table,
    pub(super) ingress: &'a Rules,
    pub(super) item: &'a Item,
    /// The Ingress host that the request was matched to. This is the request's host, a wildcard
    /// that covers it, or the host that the request's host is an alias of. The matched rule itself
    /// (`item.host`) may have a less specific host, or none.
    pub(super) matched_host: &'a str,
    /// Whether an nginx `server-snippet` of one of [`Route::hosts`] applies to the request.
    pub(super) has_server_snippets: bool,
}

impl<'a> Route<'a> {
    pub(super) fn new(table: &'a Table, ingress: &'a Rules, item: &'a Item) -> Option<Self> {
        let backend = ingress
            .backends
            .get(item.kind.backend()?)
            .or(ingress.no_service.as_deref())?;
        Some(Self {
            backend,
            refusal: None,
            table,
            ingress,
            item,
            matched_host: &item.host,
            has_server_snippets: false,
        })
    }

    /// The rule's normalized path, or for a regular expression the literal segments that it begins
    /// with. It is empty for the prefix `/` and for a default backend.
    pub fn path(&self) -> &'a str {
        self.item.literal_path().unwrap_or_default()
    }

    /// Whether the matched rule names a host.
    pub fn has_host(&self) -> bool {
        *self.item.host != *ANY
    }

    /// The hosts whose settings apply to the request.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let own = Some(&*self.item.host).filter(|own| *own != self.matched_host);
        std::iter::once(self.matched_host).chain(own)
    }
}
