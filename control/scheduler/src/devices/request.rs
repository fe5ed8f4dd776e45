//! Resolves the device requests of an unallocated ResourceClaim: looks up their DeviceClasses, and
//! lists the alternatives of each request.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_controllers::engine::writes::action::name_of;
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceClass, DeviceConstraint, DeviceRequest, DeviceSubRequest, ResourceClaim,
};

use caravel_store::Snapshot;

/// The most devices in one allocation.
pub const MAX_DEVICES: usize = 32;

/// A ResourceClaim with its device requests resolved.
#[derive(Debug)]
pub struct ClaimRequests {
    pub claim: Arc<ResourceClaim>,
    /// For each request, its alternatives in order of preference.
    pub requests: Vec<Vec<Request>>,
}

/// An exact request or a subrequest.
#[derive(Debug)]
pub struct Request {
    /// `request` or `request/subrequest`.
    pub name: String,
    pub spec: DeviceSubRequest,
    pub class: Arc<DeviceClass>,
    pub admin_access: bool,
    /// The number of devices, or `None` for `allocationMode: All`.
    pub count: Option<usize>,
    /// Higher for an earlier alternative of `firstAvailable`, and 0 for an exact request.
    pub score: i64,
    /// The indexes of the claim's constraints that apply to this request.
    pub constraints: Vec<usize>,
}

impl Request {
    /// Whether the `requests` field of a constraint or a configuration includes this request.
    pub fn is_among(&self, names: Option<&Vec<String>>) -> bool {
        let parent = self.name.split('/').next();
        let named = |name: &String| *name == self.name || Some(name.as_str()) == parent;
        names.is_none_or(|names| names.is_empty() || names.iter().any(named))
    }
}

impl ClaimRequests {
    /// Resolves the claim's requests. The error says why no node can satisfy the claim.
    pub fn read(claim: Arc<ResourceClaim>, objects: &Snapshot) -> Result<ClaimRequests, String> {
        let class = |name: &str| objects.get(&ObjectName::cluster(name)).ok().flatten();
        ClaimRequests::with_classes(claim, &class)
    }

    /// Like [`Self::read`], but `find_class` looks up a DeviceClass by name.
    pub fn with_classes(
        claim: Arc<ResourceClaim>,
        find_class: &dyn Fn(&str) -> Option<Arc<DeviceClass>>,
    ) -> Result<ClaimRequests, String> {
        let mut resolved = ClaimRequests {
            claim: claim.clone(),
            requests: Vec::new(),
        };
        for request in spec(&claim)
            .iter()
            .flat_map(|devices| &devices.requests)
            .flatten()
        {
            let choices = alternatives(request).into_iter();
            let choices = choices.map(|(name, spec, score)| {
                let admin_access = request
                    .exactly
                    .as_ref()
                    .and_then(|exact| exact.admin_access);
                resolved.resolve_alternative(
                    name,
                    spec,
                    score,
                    admin_access == Some(true),
                    find_class,
                )
            });
            let choices = choices.collect::<Result<_, _>>()?;
            resolved.requests.push(choices);
        }
        let every_request = |_: &Request| true;
        let fewest = resolved.fewest(every_request);
        if fewest > MAX_DEVICES {
            return Err(too_many(&claim, fewest));
        }
        Ok(resolved)
    }

    fn resolve_alternative(
        &self,
        name: String,
        spec: DeviceSubRequest,
        score: i64,
        admin_access: bool,
        find_class: &dyn Fn(&str) -> Option<Arc<DeviceClass>>,
    ) -> Result<Request, String> {
        if spec.derived_attributes.iter().flatten().next().is_some() {
            return Err(format!(
                "request {name}: derivedAttributes is not supported"
            ));
        }
        let class_name = &spec.device_class_name;
        let class = find_class(class_name)
            .ok_or_else(|| format!("request {name}: device class {class_name} does not exist"))?;
        let count = usize::try_from(spec.count.unwrap_or(1)).unwrap_or(usize::MAX);
        let mut request = Request {
            count: (spec.allocation_mode.as_deref() != Some("All")).then_some(count),
            constraints: Vec::new(),
            name,
            spec,
            class,
            admin_access,
            score,
        };
        let all = self.constraints().iter().enumerate();
        let applying = all.filter(|(_, constraint)| request.is_among(constraint.requests.as_ref()));
        request.constraints = applying.map(|(index, _)| index).collect();
        Ok(request)
    }

    pub fn constraints(&self) -> &[DeviceConstraint] {
        let all = spec(&self.claim).and_then(|devices| devices.constraints.as_deref());
        all.unwrap_or_default()
    }

    /// The fewest devices that can satisfy the claim, counting only the requests that `counts`
    /// accepts.
    pub fn fewest(&self, counts: impl Fn(&Request) -> bool) -> usize {
        let size = |request: &Request| {
            if counts(request) {
                request.count.unwrap_or(1)
            } else {
                0
            }
        };
        let least = |choices: &Vec<Request>| choices.iter().map(size).min().unwrap_or(0);
        self.requests
            .iter()
            .map(least)
            .fold(0, usize::saturating_add)
    }
}

pub fn spec(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
}

pub fn too_many(claim: &ResourceClaim, count: usize) -> String {
    format!(
        "claim {}: number of requested devices {count} exceeds the claim limit of {MAX_DEVICES}",
        name_of(claim)
    )
}

/// Returns the name, spec and score of each alternative of a request. An exact request has one.
fn alternatives(request: &DeviceRequest) -> Vec<(String, DeviceSubRequest, i64)> {
    let Some(exact) = request.exactly.clone() else {
        // The API allows at most 8 subrequests. The first one scores 8.
        let listed = request.first_available.iter().flatten().zip((1..=8).rev());
        let named = |subrequest: &DeviceSubRequest| format!("{}/{}", request.name, subrequest.name);
        return listed
            .map(|(subrequest, score)| (named(subrequest), subrequest.clone(), score))
            .collect();
    };
    let spec = DeviceSubRequest {
        name: String::new(),
        allocation_mode: exact.allocation_mode,
        capacity: exact.capacity,
        count: exact.count,
        derived_attributes: exact.derived_attributes,
        device_class_name: exact.device_class_name,
        selectors: exact.selectors,
        tolerations: exact.tolerations,
    };
    vec![(request.name.clone(), spec, 0)]
}
