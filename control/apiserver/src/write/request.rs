//! The input of a write's [stages](super::stages): the target object, a verb, and an *edit*, which
//! is a function that produces the new object.

use caravel_api::ApiError;
use caravel_registry::Object;

use super::stored::Current;
use super::{Target, Writer, Written};

#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub target: &'a Target,
    pub verb: Verb<'a>,
    /// Whether the edit needs the old object's managedFields. If not, the edit may get a cached
    /// object without managedFields.
    pub reads_managed_fields: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Verb<'a> {
    Create,
    Update,
    /// An update that creates the object if it does not exist. The request was authorized only to
    /// update or patch, so the contained function is called to authorize the create.
    UpdateOrCreate(&'a (dyn Fn() -> Result<(), ApiError> + Sync)),
}

/// Produces the new object from the old one, which is `None` in a create.
pub(crate) type Edit<'a> =
    dyn FnMut(Option<&Current<'_>>) -> Result<(Box<dyn Object>, Origin), ApiError> + Send + 'a;

/// Where a new object comes from. This decides how it is defaulted, validated and recorded in
/// managedFields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client sent the object, and becomes the manager of the changed fields. The object's UID is
    /// a precondition.
    Client,
    /// As [`Self::Client`], but the object is the result of a patch. A different UID is then
    /// refused as a change of an immutable field.
    Patch,
    /// The object's managedFields are already updated, as by server-side apply.
    Tracked,
    /// The server changed fields that no client may change, as when it binds a pod. The object gets
    /// no defaults, its managedFields stay as they are, and only its metadata is validated.
    Server,
}

// A `Writer` performs writes as one user, with one set of options.
impl Writer<'_> {
    /// Creates the object that `source` returns. `source` is called once, and again for each retry.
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
