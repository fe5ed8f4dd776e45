//! The taints of a device, from its ResourceSlice and from DeviceTaintRules, and which toleration covers which.

use std::sync::Arc;

use k8s_openapi::api::resource::v1::{Device, DeviceTaint, DeviceTaintRule, DeviceToleration};

/// Driver, pool and device.
pub type DeviceName<'a> = (&'a str, &'a str, &'a str);

pub fn of_device<'a>(
    name: DeviceName<'a>,
    published: Option<&'a Device>,
    rules: &'a [Arc<DeviceTaintRule>],
) -> impl Iterator<Item = &'a DeviceTaint> {
    let own = published.into_iter().flat_map(|it| &it.taints).flatten();
    own.chain(
        rules
            .iter()
            .filter(move |it| selects(it, name))
            .map(|it| &it.spec.taint),
    )
}

/// A rule without a selector selects nothing; an empty selector, everything.
pub fn selects(rule: &DeviceTaintRule, (driver, pool, device): DeviceName<'_>) -> bool {
    let allows = |wanted: &Option<String>, name| wanted.as_deref().is_none_or(|it| it == name);
    let selector = rule.spec.device_selector.as_ref();
    selector.is_some_and(|it| {
        allows(&it.driver, driver) && allows(&it.pool, pool) && allows(&it.device, device)
    })
}

pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    fn text(field: &Option<String>) -> &str {
        field.as_deref().unwrap_or_default()
    }
    ["", &taint.effect].contains(&text(&toleration.effect))
        && ["", &taint.key].contains(&text(&toleration.key))
        && (text(&toleration.operator) == "Exists" || text(&toleration.value) == text(&taint.value))
}
