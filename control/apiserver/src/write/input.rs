//! The object in a create or update call that comes from inside this process, such as from a
//! controller.

use caravel_api::{ApiError, ObjectMetaExt, ResourceType};
use caravel_host::blocking_if_large;
use caravel_registry::Object;
use caravel_schema::patch::weight;
use serde_json::Value;

/// An object for [`Internal`](crate::Internal) to write, given as a Rust type or as a JSON value.
pub struct Input {
    pub(crate) name: String,
    typed: Option<Box<dyn Object>>,
    /// The object's JSON. It is kept even if `typed` is set, for three reasons. Its length is the
    /// cost of the write. It shows whether the object has empty lists or maps, which decoding would
    /// drop. And a retry decodes it again, since the first attempt consumes `typed`.
    json: Vec<u8>,
}

impl From<Box<dyn Object>> for Input {
    fn from(object: Box<dyn Object>) -> Self {
        Self {
            name: object.meta().name().to_owned(),
            json: object.to_vec(),
            typed: Some(object),
        }
    }
}

impl From<Value> for Input {
    fn from(value: Value) -> Self {
        let name = value["metadata"]["name"].as_str().unwrap_or_default();
        Self {
            name: name.to_owned(),
            json: blocking_if_large(weight(&value), move || value.to_string().into_bytes()),
            typed: None,
        }
    }
}

impl Input {
    /// The length of the JSON, from which the write's memory and CPU time are estimated.
    pub(crate) fn cost(&self) -> usize {
        self.json.len()
    }

    /// Returns the object for one attempt at the write, as if it had been decoded from a request.
    pub(crate) fn object(
        &mut self,
        resource_type: &ResourceType,
    ) -> Result<Box<dyn Object>, ApiError> {
        let resource = caravel_registry::resource(resource_type);
        let object = match self.typed.take() {
            Some(object) => resource.reuse_or_decode(object, &self.json),
            None => resource.decode(&self.json),
        };
        object.map_err(|error| ApiError::bad_request(error.to_string()))
    }
}
