//! What a caller asks of the [stages](super::stages): an object's address, a verb, and an *edit* that produces the new object.

use caravel_api::ApiError;
use caravel_registry::Object;

use super::stored::Current;
use super::{Target, Writer, Written};

#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub target: &'a Target,
    pub verb: Verb<'a>,
    /// Otherwise the edit may find the old object without its managedFields.
    pub reads_managed_fields: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Verb<'a> {
    Create,
    Update,
    /// The function authorizes the create, which the request's own verb does not.
    UpdateOrCreate(&'a (dyn Fn() -> Result<(), ApiError> + Sync)),
}

/// It gets the old object, if there is one.
pub(crate) type Edit<'a> =
    dyn FnMut(Option<&Current<'_>>) -> Result<(Box<dyn Object>, Origin), ApiError> + Send + 'a;

/// Where a new object comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client sent it, and will own what it changes. Its UID is a precondition.
    Client,
    /// As [`Self::Client`], but it is the result of a patch. Another UID is then a change of an immutable field.
    Patch,
    /// Its managedFields are already updated, as by server-side apply.
    Tracked,
    /// The server changed what no client may, as in a binding. It gets no defaults and no owner, and only its metadata is validated.
    Server,
}

impl Writer<'_> {
    /// Creates the object that `source` returns. It is called again only for a retry.
    pub(crate) async fn create(
        &self,
        target: &Target,
        mut source: impl FnMut() -> Result<Box<dyn Object>, ApiError> + Send,
    ) -> Result<Written, ApiError> {
        let request = Request {
            target,
            verb: Verb::Create,
            reads_managed_fields: false,
        };
        self.write(request, &mut |_| Ok((source()?, Origin::Client)))
            .await
    }

    /// Changes an object that exists. A resourceVersion in the edit's result is a precondition.
    pub(crate) async fn update(
        &self,
        request: Request<'_>,
        origin: Origin,
        mut edit: impl FnMut(&Current<'_>) -> Result<Box<dyn Object>, ApiError> + Send,
    ) -> Result<Written, ApiError> {
        let Target {
            resource_type,
            name,
            ..
        } = request.target;
        self.write(request, &mut |current| {
            let current = current.ok_or_else(|| ApiError::not_found(resource_type, name))?;
            Ok((edit(current)?, origin))
        })
        .await
    }
}

impl<'a> Request<'a> {
    pub(crate) fn update(target: &'a Target) -> Self {
        Self {
            target,
            verb: Verb::Update,
            reads_managed_fields: false,
        }
    }

    pub(crate) fn with_managed_fields(self) -> Self {
        Self {
            reads_managed_fields: true,
            ..self
        }
    }
}
