//! Decodes the object in the body of a create or a replace. The first attempt to write takes the
//! decoded object, and a retry decodes the body again.

use super::patch::check_keys;
use super::{
    decode, decode_single_pass, protobuf_to_json, read, reserve_for_aliases, yaml_to_json,
};
use crate::connection::body::Body;
use crate::encoding::respond;
use crate::request::context::RequestContext;
use crate::request::negotiate::{self, Encoding};
use crate::request::options::Validation;
use bytes::Bytes;
use caravel_api::{ApiError, ResourceType};
use caravel_registry::Object;

#[cfg(test)]
mod tests;

/// The largest protobuf body that is decoded in one pass. A larger body is first converted to
/// JSON, because that conversion enforces a limit on the JSON's size. A body of up to this size
/// cannot exceed the limit.
const MAX_SINGLE_PASS: usize = 256 << 10;

/// Decodes a body. Returns the object, and warnings such as those about unknown fields.
type Decoder =
    fn(&ResourceType, &[u8], Validation) -> Result<(Box<dyn Object>, Vec<String>), ApiError>;

pub(super) struct RequestObject<'a> {
    /// The resource in the API version of the request.
    resource_type: &'a ResourceType,
    bytes: Bytes,
    decoder: Decoder,
    decoded: Option<Box<dyn Object>>,
    pub has_name: bool,
    pub warnings: Vec<String>,
}

impl<'a> RequestObject<'a> {
    pub(super) async fn read(
        context: &RequestContext,
        resource_type: &'a ResourceType,
        body: Body,
        validation: Validation,
    ) -> Result<Self, ApiError> {
        let encoding = negotiate::body_encoding(&context.headers)
            .map_err(|_| ApiError::unsupported_media_type(respond::MEDIA_TYPES))?;
        let mut bytes = read(body).await?;
        let mut warnings = Vec::new();
        if encoding == Encoding::Yaml {
            // YAML aliases can expand a short body a lot, so a request that may have any is moved
            // off the async workers.
            reserve_for_aliases(&bytes).await;
            warnings = check_keys(&bytes, validation)?;
            if !bytes.is_empty() {
                bytes = yaml_to_json(&bytes, caravel_registry::types(resource_type))?;
            }
        }
        let decoder: Decoder = if encoding == Encoding::Protobuf {
            decode_protobuf
        } else {
            decode
        };
        let (object, decoder_warnings) = decoder(resource_type, &bytes, validation)?;
        warnings.extend(decoder_warnings);
        let has_name = object
            .meta()
            .name
            .as_ref()
            .is_some_and(|name| !name.is_empty());
        Ok(Self {
            resource_type,
            bytes,
            decoder,
            decoded: Some(object),
            has_name,
            warnings,
        })
    }

    /// Returns the object for one attempt to write it.
    pub(super) fn take(&mut self) -> Result<Box<dyn Object>, ApiError> {
        if let Some(object) = self.decoded.take() {
            return Ok(object);
        }
        // The first decoding has already validated the body and collected its warnings.
        let (object, _warnings) =
            (self.decoder)(self.resource_type, &self.bytes, Validation::Ignore)?;
        Ok(object)
    }
}

fn decode_protobuf(
    resource_type: &ResourceType,
    bytes: &[u8],
    validation: Validation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    // The fast decoder declines any unusual body, such as one with an error or an unknown field.
    if bytes.len() <= MAX_SINGLE_PASS
        && let Ok(mut tokens) = caravel_protobuf::tokens(bytes)
        && let Some(object) = decode_single_pass(resource_type, &mut tokens)
    {
        return Ok((object, Vec::new()));
    }
    decode(resource_type, &protobuf_to_json(bytes)?, validation)
}
