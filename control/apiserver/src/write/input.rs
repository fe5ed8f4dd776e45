//! The object that a caller in this process creates or replaces.

use caravel_api::{ApiError, ObjectMetaExt, ResourceType};
use caravel_host::blocking_if_large;
use caravel_registry::Object;
use caravel_schema::patch::weight;
use serde_json::Value;

/// An object for [`Internal`](crate::Internal), typed or as a value.
pub struct Input {
    pub(crate) name: String,
    typed: Option<Box<dyn Object>>,
    /// It gives the write's cost, shows empty lists and maps, and is decoded for a retry.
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
    pub(crate) fn cost(&self) -> usize {
        self.json.len()
    }

    /// The object for one attempt, as if it had been decoded from a request.
    pub(crate) fn object(
        &mut self,
        resource_type: &ResourceType,
    ) -> Result<Box<dyn Object>, ApiError> {
        let resource = caravel_registry::resource(resource_type);
        let object = match self.typed.take() {
            Some(object) => resource.adopt(object, &self.json),
            None => resource.decode(&self.json),
        };
        object.map_err(|error| ApiError::bad_request(error.to_string()))
    }
}
