//! Serves the review kinds, which are evaluated and never stored: TokenReview, SelfSubjectReview,
//! and the access and rules reviews. Upstream: pkg/registry/{authentication,authorization}.

use crate::authentication::issuers::OidcAuthenticator;
use crate::authentication::revocation;
use crate::authorization::views::View;
use crate::connection::body::Body;
use crate::endpoints::subresource::{decode_body, respond_with_object};
use crate::request::context::RequestContext;
use caravel_api::{ApiError, FieldError, FieldErrors, Path, ResourceType, time};
use caravel_auth::{Authenticator, Authority};
use caravel_auth::{UserInfo, review};
use caravel_store::Store;
use http::{Response, StatusCode};
use k8s_openapi::api::authentication::v1::{
    SelfSubjectReview, SelfSubjectReviewStatus, TokenReview, TokenReviewStatus,
    UserInfo as WireUser,
};
use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview,
    SubjectAccessReviewSpec,
};
use std::sync::Arc;

/// The inputs of token and access reviews.
pub(crate) struct Reviews {
    pub store: Store,
    /// The cluster's CAs and token signing keys.
    pub authority: Arc<Authority>,
    /// Verifies the tokens that the cluster issued.
    pub authenticator: Arc<Authenticator>,
    /// Verifies the tokens of OIDC providers.
    pub oidc: Arc<OidcAuthenticator>,
}

fn to_wire_user(user: &UserInfo) -> WireUser {
    WireUser {
        username: Some(user.name.clone()),
        uid: (!user.uid.is_empty()).then(|| user.uid.clone()),
        groups: (!user.groups.is_empty()).then(|| user.groups.clone()),
        extra: (!user.extra.is_empty()).then(|| user.extra.clone()),
    }
}

fn subject(spec: &SubjectAccessReviewSpec) -> UserInfo {
    UserInfo {
        name: spec.user.clone().unwrap_or_default(),
        uid: spec.uid.clone().unwrap_or_default(),
        groups: spec.groups.clone().unwrap_or_default(),
        extra: spec.extra.clone().unwrap_or_default(),
    }
}

fn require_one_attribute_set(
    resource_type: &ResourceType,
    has_resource_attributes: bool,
    has_non_resource_attributes: bool,
) -> Result<(), ApiError> {
    let (field, why) = match (has_resource_attributes, has_non_resource_attributes) {
        (true, true) => (
            "nonResourceAttributes",
            "cannot be specified in combination with resourceAttributes",
        ),
        (false, false) => (
            "resourceAttributes",
            "exactly one of nonResourceAttributes or resourceAttributes must be specified",
        ),
        _ => return Ok(()),
    };
    let errors = FieldErrors(vec![FieldError::invalid(
        &Path::new("spec").child(field),
        serde_json::Value::Null,
        why,
    )]);
    Err(ApiError::invalid(resource_type, "", &errors))
}

fn require_subject(resource_type: &ResourceType, user: &UserInfo) -> Result<(), ApiError> {
    if !user.name.is_empty() || !user.groups.is_empty() {
        return Ok(());
    }
    let errors = FieldErrors(vec![FieldError::invalid(
        &Path::new("spec").child("user"),
        "",
        "at least one of user or group must be specified",
    )]);
    Err(ApiError::invalid(resource_type, "", &errors))
}

/// Serves the POST of a review. The response is the same review, with its status filled in.
pub(crate) async fn answer(
    reviews: &Reviews,
    context: &RequestContext,
    resource_type: &ResourceType,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let snapshot = reviews.store.snapshot();
    // RBAC objects, pods and service accounts are looked up in this view.
    let view = View(&snapshot);
    match resource_type.kind.as_str() {
        "SelfSubjectReview" => {
            let mut review: SelfSubjectReview = decode_body(context, body).await?;
            review.metadata.creation_timestamp = Some(time::time(time::now()));
            review.status = Some(SelfSubjectReviewStatus {
                user_info: Some(to_wire_user(&context.user)),
            });
            respond_with_object(context, StatusCode::CREATED, &review)
        }
        "TokenReview" => {
            let mut review: TokenReview = decode_body(context, body).await?;
            let token = review.spec.token.clone();
            if token.is_empty() {
                return Err(ApiError::bad_request(
                    "token is required for TokenReview in authentication",
                ));
            }
            let audiences = review.spec.audiences.clone().unwrap_or_default();
            review.status = Some(review_token(reviews, &token, &audiences, &view).await);
            respond_with_object(context, StatusCode::CREATED, &review)
        }
        "SubjectAccessReview" => {
            let mut review: SubjectAccessReview = decode_body(context, body).await?;
            let user = subject(&review.spec);
            require_one_attribute_set(
                resource_type,
                review.spec.resource_attributes.is_some(),
                review.spec.non_resource_attributes.is_some(),
            )?;
            require_subject(resource_type, &user)?;
            review.status = Some(review::access(
                &user,
                review.spec.resource_attributes.as_ref(),
                review.spec.non_resource_attributes.as_ref(),
                &view,
            ));
            respond_with_object(context, StatusCode::CREATED, &review)
        }
        "LocalSubjectAccessReview" => {
            let mut review: LocalSubjectAccessReview = decode_body(context, body).await?;
            let user = subject(&review.spec);
            require_subject(resource_type, &user)?;
            let namespace = review
                .spec
                .resource_attributes
                .as_ref()
                .and_then(|resource| resource.namespace.clone())
                .unwrap_or_default();
            if review.spec.resource_attributes.is_none() || namespace != context.info.namespace {
                return Err(ApiError::bad_request(format!(
                    "spec.resourceAttributes.namespace must match namespace: {}",
                    context.info.namespace
                )));
            }
            review.metadata.namespace = Some(namespace);
            review.status = Some(review::access(
                &user,
                review.spec.resource_attributes.as_ref(),
                None,
                &view,
            ));
            respond_with_object(context, StatusCode::CREATED, &review)
        }
        "SelfSubjectAccessReview" => {
            let mut review: SelfSubjectAccessReview = decode_body(context, body).await?;
            require_one_attribute_set(
                resource_type,
                review.spec.resource_attributes.is_some(),
                review.spec.non_resource_attributes.is_some(),
            )?;
            review.status = Some(review::access(
                &context.user,
                review.spec.resource_attributes.as_ref(),
                review.spec.non_resource_attributes.as_ref(),
                &view,
            ));
            respond_with_object(context, StatusCode::CREATED, &review)
        }
        "SelfSubjectRulesReview" => {
            let mut review: SelfSubjectRulesReview = decode_body(context, body).await?;
            let namespace = review.spec.namespace.clone().unwrap_or_default();
            if namespace.is_empty() {
                return Err(ApiError::bad_request("no namespace on request"));
            }
            review.status = Some(review::rules(&context.user, &namespace, &view));
            respond_with_object(context, StatusCode::CREATED, &review)
        }
        _ => Err(ApiError::no_such_resource()),
    }
}

/// Authenticates a token as one of the cluster's own, or else as an ID token of a configured OIDC
/// provider.
async fn review_token(
    reviews: &Reviews,
    token: &str,
    audiences: &[String],
    view: &View<'_>,
) -> TokenReviewStatus {
    let found = match reviews
        .authenticator
        .authenticate_token(token, audiences, view)
    {
        // A valid token is still refused if it belongs to a machine that was revoked.
        Ok(found) => revocation::check(view.0, &found.user)
            .map(|_| (found.user, found.audiences))
            .map_err(|revoked| revoked.to_string()),
        // The cluster did not issue this token, so try the OIDC providers.
        Err(error @ caravel_auth::AuthnError::Token(_)) => {
            let api_audiences = reviews.authority.tokens().default_audiences().to_vec();
            let found = reviews.oidc.review(token, audiences, &api_audiences).await;
            found.unwrap_or_else(|| Err(error.to_string()))
        }
        Err(error) => Err(error.to_string()),
    };
    match found {
        Ok((user, audiences)) => TokenReviewStatus {
            authenticated: Some(true),
            user: Some(to_wire_user(&user)),
            audiences: (!audiences.is_empty()).then_some(audiences),
            error: None,
        },
        Err(error) => TokenReviewStatus {
            error: Some(error),
            ..TokenReviewStatus::default()
        },
    }
}
