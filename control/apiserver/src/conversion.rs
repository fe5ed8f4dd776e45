//! Converts custom resources between versions through their CRD's webhook.
//!
//! Objects that are already in the requested version are never sent to the webhook. Kinds without a
//! conversion webhook are not handled here.
//!
//! Reads use [`from_storage`] or [`all_from_storage`], and writes use [`for_storage`].
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/conversion`.

mod review;

use crate::encoding::shape;
use crate::outbound::Outbound;
use crate::outbound::webhook::{Client, DURATION_BUCKETS, review_version};
use bytes::Bytes;
use caravel_api::kinds::split_api_version;
use caravel_api::{ApiError, Encoded, ResourceType, ResourceTypeRef, Revision};
use caravel_exporter::prometheus::HistogramVec;
use caravel_exporter::{Families, MetricsError, Registry};
use caravel_registry::admissionregistration::client_config::of_conversion;
use caravel_registry::extension::custom::{self, Rules};
use caravel_store::Store;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Instant;

const TIMEOUT_SECONDS: u64 = 30;
/// The approximate maximum size of the objects in one ConversionReview.
const BATCH_BYTES: usize = 1 << 20;

/// The dependencies of webhook conversion.
pub(crate) struct Converter {
    store: Store,
    outbound: Arc<Outbound>,
    durations: HistogramVec,
}

impl Converter {
    pub(crate) fn new(
        store: Store,
        outbound: Arc<Outbound>,
        registry: &Registry,
    ) -> Result<Self, MetricsError> {
        let mut families = Families::default();
        let durations = families.histogram(
            "apiserver_crd_conversion_webhook_duration_seconds",
            "Duration of CRD conversion webhook calls",
            &["crd_name", "to_version", "succeeded"],
            DURATION_BUCKETS,
        );
        registry.register(families)?;
        Ok(Self {
            store,
            outbound,
            durations,
        })
    }
}

/// The kind's schema and conversion settings, if its CRD has a conversion webhook.
pub(crate) fn rules(resource_type: &ResourceType) -> Option<&Rules> {
    custom::rules(resource_type).filter(|rules| rules.conversion_webhook().is_some())
}

/// Whether the kind has a conversion webhook.
pub(crate) fn has_webhook(resource_type: &ResourceType) -> bool {
    rules(resource_type).is_some()
}

/// The version, without its group, that a stored object is in.
pub(crate) fn version_of(json: &[u8]) -> String {
    let api_version = caravel_registry::stored_api_version(json).unwrap_or_default();
    split_api_version(&api_version).1.to_owned()
}

/// The resource type of the version that an object is stored in, if that version is served.
pub(crate) fn stored_type(
    converter: &Converter,
    resource_type: &ResourceType,
    json: &[u8],
) -> Option<ResourceTypeRef> {
    let catalog = converter.store.snapshot().catalog();
    catalog
        .by_resource(
            &resource_type.group,
            &version_of(json),
            &resource_type.plural,
        )
        .cloned()
}

/// Converts a stored object to the version of `resource_type`, and prunes and defaults it.
pub(crate) async fn from_storage(
    converter: &Converter,
    resource_type: &ResourceType,
    json: Bytes,
) -> Result<Bytes, ApiError> {
    if !has_webhook(resource_type) {
        return Ok(json);
    }
    Ok(all_from_storage(converter, resource_type, vec![json])
        .await?
        .pop()
        .unwrap_or_default())
}

/// Like [`from_storage`] for many objects, which are sent to the webhook in batches.
pub(crate) async fn all_from_storage(
    converter: &Converter,
    resource_type: &ResourceType,
    stored: Vec<Bytes>,
) -> Result<Vec<Bytes>, ApiError> {
    let Some(rules) = rules(resource_type) else {
        return Ok(stored);
    };
    let (mut converted, mut rest) = (
        Vec::with_capacity(stored.len()),
        stored.into_iter().peekable(),
    );
    while rest.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(mut json) = rest.next()
        {
            // The webhook must see the defaults of the version that it converts from, so the object
            // is first pruned and defaulted by that version's schema.
            if let Some(stored_as) = stored_type(converter, resource_type, &json)
                .filter(|stored_as| stored_as.version != resource_type.version)
            {
                json = shape::to_version(&stored_as, json, Revision(0))?;
            }
            bytes += json.len();
            batch.push(serde_json::from_slice(&json).map_err(ApiError::internal)?);
        }
        // Each batch takes one call of the webhook.
        let api_version = resource_type.api_version();
        let objects = Box::pin(convert(converter, resource_type, batch, &api_version)).await?;
        for object in objects {
            // `shown` prunes and defaults the object by the requested version's schema.
            let json = rules.shown(object.to_string().as_bytes());
            converted.push(json.map_err(ApiError::internal)?.into());
        }
    }
    Ok(converted)
}

/// Converts an object from the version of `resource_type` to the storage version, and prunes it by
/// that version's schema.
pub(crate) async fn for_storage(
    converter: &Converter,
    resource_type: &ResourceType,
    object: Encoded,
) -> Result<Encoded, ApiError> {
    let (Some(rules), Some(custom)) = (rules(resource_type), &resource_type.custom) else {
        return Ok(object);
    };
    if resource_type.is_storage_version() {
        return Ok(object);
    }
    let object = serde_json::from_slice(&object.json).map_err(ApiError::internal)?;
    let wanted = format!("{}/{}", resource_type.group, custom.storage_version());
    let converted = Box::pin(convert(converter, resource_type, vec![object], &wanted))
        .await?
        .pop()
        .unwrap_or_default();
    // `decode_verbatim` changes nothing. The pruning is done by `encode_stored`.
    let converted = rules
        .decode_verbatim(converted.to_string().as_bytes())
        .map_err(ApiError::internal)?;
    Encoded::new(caravel_registry::resource(resource_type).encode_stored(&*converted))
        .map_err(ApiError::internal)
}

/// Converts `objects` to `api_version`, and keeps their order. `resource_type` is any version of
/// their kind.
pub(crate) async fn convert(
    converter: &Converter,
    resource_type: &ResourceType,
    mut objects: Vec<Value>,
    api_version: &str,
) -> Result<Vec<Value>, ApiError> {
    let mut to_convert: Vec<&mut Value> = objects
        .iter_mut()
        .filter(|object| object["apiVersion"] != api_version)
        .collect();
    // `from` is only for the error message. Without an object to convert, no call is needed.
    let Some(from) = to_convert
        .first()
        .map(|first| first["apiVersion"].as_str().unwrap_or_default().to_owned())
    else {
        return Ok(objects);
    };
    let started = Instant::now();
    let result = call(converter, resource_type, &mut to_convert, api_version).await;
    let labels = [
        &resource_type.group_resource(),
        split_api_version(api_version).1,
        &result.is_ok().to_string(),
    ];
    let duration = converter.durations.with_label_values(&labels);
    duration.observe(started.elapsed().as_secs_f64());
    result.map_err(|why| {
        ApiError::internal(format!(
            "conversion webhook for {from}, Kind={} failed: {why}",
            resource_type.kind
        ))
    })?;
    Ok(objects)
}

/// Sends `objects` to the webhook, and replaces each of them by its converted form.
async fn call(
    converter: &Converter,
    resource_type: &ResourceType,
    objects: &mut [&mut Value],
    api_version: &str,
) -> Result<(), String> {
    let webhook = rules(resource_type)
        .and_then(Rules::conversion_webhook)
        .ok_or("no webhook is configured")?;
    let client = Client::new(&of_conversion(
        webhook
            .client_config
            .as_ref()
            .ok_or("no clientConfig is set")?,
    ))?;
    let (version, uid) = (
        review_version(&webhook.conversion_review_versions),
        caravel_api::generate::uuid(),
    );
    let body = json!({
        "kind": "ConversionReview",
        "apiVersion": format!("apiextensions.k8s.io/{version}"),
        "request": {"uid": uid, "desiredAPIVersion": api_version, "objects": objects},
    })
    .to_string();
    // The size limit is generous, because some webhooks include the request in their response.
    let max_response_bytes = (4 << 20) + 4 * body.len();
    let response = client
        .post(
            &converter.outbound,
            body.into(),
            TIMEOUT_SECONDS,
            max_response_bytes,
        )
        .await?;
    let converted = review::objects(&response, version, &uid)?;
    if converted.len() != objects.len() {
        return Err(format!(
            "returned {} objects, expected {}",
            converted.len(),
            objects.len()
        ));
    }
    for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
        // This validates the result, and restores all metadata except labels and annotations.
        let checked = review::checked(object, converted, api_version);
        **object =
            checked.map_err(|why| format!("returned invalid object at index {index}: {why}"))?;
    }
    Ok(())
}
