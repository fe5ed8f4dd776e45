//! Collects a device's taints from its ResourceSlice and from DeviceTaintRules, and matches tolerations against them.

use std::sync::Arc;

use k8s_openapi::api::resource::v1::{Device, DeviceTaint, DeviceTaintRule, DeviceToleration};

/// The names of a device's driver, of its pool, and of the device itself.
pub type DeviceName<'a> = (&'a str, &'a str, &'a str);

/// All taints of a device. `published` is the device in its ResourceSlice, if that is known.
pub fn of_device<'a>(
    name: DeviceName<'a>,
    published: Option<&'a Device>,
    rules: &'a [Arc<DeviceTaintRule>],
) -> impl Iterator<Item = &'a DeviceTaint> {
    let own = published
        .into_iter()
        .flat_map(|device| &device.taints)
        .flatten();
    own.chain(
        rules
            .iter()
            .filter(move |rule| selects(rule, name))
            .map(|rule| &rule.spec.taint),
    )
}

/// Whether the rule applies to the device. A rule without a selector selects no device, and one
/// with an empty selector selects every device.
pub fn selects(rule: &DeviceTaintRule, (driver, pool, device): DeviceName<'_>) -> bool {
    let allows =
        |wanted: &Option<String>, name| wanted.as_deref().is_none_or(|wanted| wanted == name);
    let selector = rule.spec.device_selector.as_ref();
    selector.is_some_and(|selector| {
        allows(&selector.driver, driver)
            && allows(&selector.pool, pool)
            && allows(&selector.device, device)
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
