//! Delegates authentication and authorization to the API server, with TokenReview and
//! SubjectAccessReview. Results are not cached, because few callers, mostly metrics scrapers, need
//! a review.

use std::collections::BTreeMap;

use async_trait::async_trait;
use caravel_node_state::api::Api;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
};
use kube::api::PostParams;

use super::attributes::Attributes;
use super::identity::Caller;

#[derive(Debug, thiserror::Error)]
pub(crate) enum AccessError {
    #[error("send a TokenReview to the API server: {0}")]
    Token(#[source] kube::Error),
    #[error("send a SubjectAccessReview to the API server: {0}")]
    Subject(#[source] kube::Error),
}

#[async_trait]
pub(crate) trait Access: Send + Sync + 'static {
    /// Returns `None` for an invalid token.
    async fn authenticate(&self, token: &str) -> Result<Option<Caller>, AccessError>;
    /// Whether the caller may use the verb on this subresource of the Node.
    async fn authorize(
        &self,
        caller: &Caller,
        attributes: &Attributes,
        subresource: &str,
    ) -> Result<bool, AccessError>;
}

#[async_trait]
impl Access for Api {
    async fn authenticate(&self, token: &str) -> Result<Option<Caller>, AccessError> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: token.to_owned(),
                ..TokenReviewSpec::default()
            },
            ..TokenReview::default()
        };
        let reviews = caravel_client::Api::<TokenReview>::all(self.client());
        let reviewed = self
            .request(reviews.create(&PostParams::default(), &review))
            .await
            .map_err(AccessError::Token)?;
        let status = reviewed.status.unwrap_or_default();
        if status.authenticated != Some(true) {
            return Ok(None);
        }
        let user = status.user.unwrap_or_default();
        Ok(Some(Caller {
            name: user.username.unwrap_or_default(),
            uid: user.uid.unwrap_or_default(),
            groups: user.groups.unwrap_or_default(),
            extra: user.extra.unwrap_or_default().into_iter().collect(),
        }))
    }

    async fn authorize(
        &self,
        caller: &Caller,
        attributes: &Attributes,
        subresource: &str,
    ) -> Result<bool, AccessError> {
        let extra: BTreeMap<_, _> = caller.extra.clone();
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: Some(caller.name.clone()),
                uid: Some(caller.uid.clone()).filter(|uid| !uid.is_empty()),
                groups: Some(caller.groups.clone()),
                extra: (!extra.is_empty()).then_some(extra),
                resource_attributes: Some(ResourceAttributes {
                    verb: Some(attributes.verb.into()),
                    version: Some("v1".into()),
                    resource: Some("nodes".into()),
                    subresource: Some(subresource.into()),
                    name: Some(attributes.node.clone()),
                    ..ResourceAttributes::default()
                }),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };
        let reviews = caravel_client::Api::<SubjectAccessReview>::all(self.client());
        let reviewed = self
            .request(reviews.create(&PostParams::default(), &review))
            .await
            .map_err(AccessError::Subject)?;
        Ok(reviewed.status.is_some_and(|status| status.allowed))
    }
}
