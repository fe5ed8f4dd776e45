//! The web UI's files.

use crate::connection::body::Body;
use crate::request::ask::Ask;
use http::{Request, Response};

#[derive(Clone, Default)]
pub struct Ui {}

impl Ui {
    pub(crate) fn file(&self, _request: &Request<Body>) -> Option<Response<Body>> {
        None
    }
}

pub(crate) fn isolate(_ask: &Ask, _response: &mut Response<Body>) {}
