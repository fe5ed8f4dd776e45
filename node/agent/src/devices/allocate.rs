//! Gives a container its devices.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_kubelet::device_plugin::{Choice, Choices, Selection, Selections};
use caravel_pod::resources::limited;
use k8s_openapi::api::core::v1::{Container, Pod};

use super::edits::Edits;
use super::{Allocation, Plugin, cdi};
use crate::context::NodeContext;
use crate::plugins::socket::call;
use crate::spawn::blocking;

const ABSENT: &str = "its device plugin is not registered";
const TIMEOUT: Duration = Duration::from_secs(30);

/// What the container's device plugins and DRA drivers want added to it. It keeps its devices until its pod ends.
pub(crate) async fn of_container(
    context: &NodeContext,
    pod: &Pod,
    container: &Container,
) -> Result<Edits, String> {
    let mut edits = Edits::default();
    for (resource, amount) in limited(container.resources.as_ref()) {
        let count = usize::try_from(amount.value()).unwrap_or(0);
        let has_plugin = context.devices.state.lock().resources.contains(&resource);
        if count == 0 || !has_plugin || crate::dra::references::covers(pod, &resource) {
            continue;
        }
        let wanted = Allocation {
            pod: pod.metadata.uid().to_owned(),
            container: container.name.clone(),
            resource: resource.clone(),
            reusable: is_init_that_ends(pod, container),
            boot: context.machine.boot_id.clone(),
            ..Allocation::default()
        };
        let given = allocate(context, wanted, count).await;
        edits.merge(given.map_err(|why| format!("cannot allocate {resource}: {why}"))?);
    }
    let claims = context.dra.of_container(pod, container)?.into_iter();
    let cdi = claims.flat_map(|it| it.devices).flat_map(|it| it.cdi);
    edits.cdi.extend(cdi.map(|it| it.name));
    // As containerd does. If this fails, the start of the container says why.
    for mount in edits.mounts.iter().filter(|it| !it.source.exists()) {
        let _ = std::fs::create_dir_all(&mount.source);
    }
    match edits.cdi.is_empty() {
        true => Ok(edits),
        false => blocking(move || cdi::resolve(edits, &cdi::DIRECTORIES)).await,
    }
}

fn is_init_that_ends(pod: &Pod, container: &Container) -> bool {
    let mut inits = pod.spec.iter().flat_map(|it| &it.init_containers).flatten();
    inits.any(|it| it.name == container.name)
        && container.restart_policy.as_deref() != Some("Always")
}

async fn allocate(
    context: &NodeContext,
    mut new: Allocation,
    count: usize,
) -> Result<Edits, String> {
    let (devices, resource) = (&context.devices, new.resource.clone());
    let _turn = devices.allocating.lock(&resource).await;
    let registered = devices.resources.lock().get(&resource).and_then(|it| {
        let healthy = BTreeSet::from_iter(it.healthy().map(|it| it.0.clone()));
        Some((it.plugin.clone().ok()?, healthy))
    });
    let mut others = devices.state.lock().allocations.clone();
    others.retain(|it| it.resource == resource);
    let old = others
        .extract_if(.., |it| new.is_of_same_container(it))
        .next();
    if let Some(current) = old.as_ref().filter(|it| it.boot == new.boot) {
        if current.pre_start {
            pre_start(&registered.ok_or(ABSENT)?.0, &current.ids).await?;
        }
        return Ok(current.edits.clone());
    }
    let (plugin, healthy) = registered.ok_or(ABSENT)?;
    new.pre_start = plugin.options.pre_start;
    let (mut chosen, mut free) = candidates(&new.pod, old.as_ref(), &others, healthy);
    chosen.truncate(count);
    if chosen.len() + free.len() < count {
        let available = chosen.len() + free.len();
        return Err(format!(
            "requested number of devices unavailable. Requested: {count}, Available: {available}"
        ));
    }
    let mut client = plugin.client.clone();
    if plugin.options.has_preference && chosen.len() < count {
        let containers = vec![Choice {
            available: [&chosen[..], &free].concat(),
            must_include: chosen.clone(),
            size: i32::try_from(count).unwrap_or(i32::MAX),
        }];
        let answer = call(TIMEOUT, Choices { containers }, |it| {
            client.get_preferred_allocation(it)
        });
        let preferred = answer.await?.containers.into_iter().flat_map(|it| it.ids);
        let preferred = BTreeSet::from_iter(preferred);
        free.sort_by_key(|id| !preferred.contains(id));
    }
    new.ids = chosen.into_iter().chain(free).take(count).collect();
    let containers = vec![selection(&new.ids)];
    let answer = call(TIMEOUT, Selections { containers }, |it| client.allocate(it)).await?;
    let answer = answer.containers.into_iter().next();
    new.edits = answer.ok_or("the plugin's answer is empty")?.into();
    {
        let all = &mut devices.state.lock().allocations;
        all.retain(|it| !new.is_of_same_container(it));
        all.push(new.clone());
    }
    devices.state.save().await?;
    pre_start(&plugin, &new.ids).await?;
    Ok(new.edits)
}

impl Allocation {
    fn is_of_same_container(&self, other: &Self) -> bool {
        (&self.pod, &self.container, &self.resource)
            == (&other.pod, &other.container, &other.resource)
    }
}

/// The healthy devices that a container takes first, because it or an init container of its pod had them, and the free ones.
fn candidates(
    pod: &str,
    old: Option<&Allocation>,
    others: &[Allocation],
    mut healthy: BTreeSet<String>,
) -> (Vec<String>, Vec<String>) {
    let (lent, taken): (Vec<_>, Vec<_>) =
        others.iter().partition(|it| it.pod == pod && it.reusable);
    let mut first = Vec::new();
    let own = old.iter().flat_map(|it| &it.ids);
    first.extend(own.filter_map(|id| healthy.take(id)));
    for id in taken.iter().flat_map(|it| &it.ids) {
        healthy.remove(id);
    }
    let lent = lent.iter().flat_map(|it| &it.ids);
    first.extend(lent.filter_map(|id| healthy.take(id)));
    (first, healthy.into_iter().collect())
}

fn selection(ids: &BTreeSet<String>) -> Selection {
    let ids = ids.iter().cloned().collect();
    Selection { ids }
}

async fn pre_start(plugin: &Arc<Plugin>, ids: &BTreeSet<String>) -> Result<(), String> {
    if plugin.options.pre_start {
        let mut client = plugin.client.clone();
        call(TIMEOUT, selection(ids), |it| client.pre_start_container(it)).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_shared_only_with_an_init_container_of_the_same_pod() {
        let ids = |text: &str| BTreeSet::from_iter(text.chars().map(String::from));
        let has = |pod: &str, text: &str, reusable| Allocation {
            pod: pod.into(),
            ids: ids(text),
            reusable,
            ..Allocation::default()
        };
        for (old, others, expected) in [
            (None, vec![], ["", "abc"]),
            (None, vec![has("other", "a", true)], ["", "bc"]),
            (None, vec![has("own", "b", false)], ["", "ac"]),
            (None, vec![has("own", "bc", true)], ["bc", "a"]),
            (
                None,
                vec![has("own", "bc", true), has("own", "b", false)],
                ["c", "a"],
            ),
            (Some(has("own", "cz", false)), vec![], ["c", "ab"]),
        ] {
            let (first, free) = candidates("own", old.as_ref(), &others, ids("abc"));
            assert_eq!([first.concat(), free.concat()], expected);
        }
    }
}
