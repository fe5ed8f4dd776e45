//! Creates, lists and revokes join tokens for the CLI. Each token is stored in a Secret, which is
//! written through the API with the caller's identity.

use caravel_api::{ApiError, KeyRange, Kind as _};
use caravel_apiserver::{ApiServer, DeleteOptions, Internal};
use caravel_auth::UserInfo;
use caravel_auth::join::{self, MAX_DESCRIPTION_BYTES, SECRET_NAMESPACE, Scope, StoredToken};
use caravel_rpc::cluster::v1::{
    CreateJoinTokenRequest, CreateJoinTokenResponse, JoinRole, JoinToken,
};
use k8s_openapi::api::core::v1::Secret;
use std::sync::Arc;
use tonic::{Code, Request, Status};

/// The datastore prefix of the Secrets in `kube-system`, which include the tokens.
const PREFIX: &str = "/registry/core/secrets/kube-system/";

/// Access to the API under the identity of a gRPC request's caller.
pub(super) struct Tokens {
    api: Arc<ApiServer>,
    /// An in-process API client that acts as the caller.
    client: Internal,
}

impl Tokens {
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let unknown = || Status::internal("the caller is not known");
        let api = request
            .extensions()
            .get::<Arc<ApiServer>>()
            .ok_or_else(unknown)?;
        let user = request.extensions().get::<UserInfo>().ok_or_else(unknown)?;
        Ok(Self {
            api: api.clone(),
            client: api.internal(user.clone(), None).manager("caravel"),
        })
    }

    pub async fn create(
        &self,
        request: &CreateJoinTokenRequest,
    ) -> Result<CreateJoinTokenResponse, Status> {
        let scope = match request.role() {
            JoinRole::Node => Scope::Node,
            JoinRole::Server => Scope::Server,
            JoinRole::Unspecified | JoinRole::Any => {
                return Err(Status::invalid_argument("role: NODE or SERVER"));
            }
        };
        if request.description.len() > MAX_DESCRIPTION_BYTES {
            return Err(Status::invalid_argument(format!(
                "description: more than {MAX_DESCRIPTION_BYTES} bytes"
            )));
        }
        let expires = Some(expiry_time(super::now_seconds(), request.ttl_seconds));
        // `token` is given to the user. `stored` has only a salted hash of the token's secret.
        let (token, stored) =
            join::create(&self.api.ca_hash(), scope, expires, &request.description);
        let failed = |error: serde_json::Error| Status::internal(error.to_string());
        let secret = caravel_codec::to_value(&stored.to_secret().map_err(failed)?);
        self.client
            .create(Secret::resource_type(), SECRET_NAMESPACE, secret)
            .await
            .map_err(|error| grpc_status(&error))?;
        tracing::info!(id = %token.id, role = %scope, "created a join token");
        Ok(CreateJoinTokenResponse {
            id: token.id.clone(),
            token: token.to_string(),
        })
    }

    pub async fn list(&self) -> Result<Vec<JoinToken>, Status> {
        let snapshot = self.api.store().fresh_snapshot().await;
        let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
        let secrets = snapshot.list(&KeyRange::prefix(PREFIX));
        let stored = secrets.filter_map(|entry| {
            let secret: Secret = caravel_codec::from_slice(&entry.json).ok()?;
            StoredToken::from_secret(&secret)
        });
        Ok(stored.map(listed_token).collect())
    }

    pub async fn delete(&self, id: &str) -> Result<(), Status> {
        if !self.list().await?.iter().any(|token| token.id == id) {
            return Err(Status::not_found(format!("there is no join token {id:?}")));
        }
        let (name, options) = (join::secret_name(id), DeleteOptions::default());
        self.client
            .delete(Secret::resource_type(), SECRET_NAMESPACE, &name, &options)
            .await
            .map_err(|error| grpc_status(&error))?;
        tracing::info!(id, "revoked a join token");
        Ok(())
    }
}

/// Returns a token's expiry time in Unix seconds. A TTL of zero selects the default of one day, so
/// every token expires.
fn expiry_time(now: u64, ttl_seconds: u64) -> u64 {
    now.saturating_add(match ttl_seconds {
        0 => join::TTL_HOURS * 3600,
        chosen => chosen,
    })
}

fn listed_token(stored: StoredToken) -> JoinToken {
    let role = match stored.scope {
        Scope::Node => JoinRole::Node,
        Scope::Server => JoinRole::Server,
        Scope::Any => JoinRole::Any,
    };
    JoinToken {
        id: stored.id,
        role: role.into(),
        expires: stored.expires.unwrap_or(0),
        description: stored.description,
    }
}

fn grpc_status(error: &ApiError) -> Status {
    let code = match error.code {
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 => Code::Aborted,
        422 => Code::InvalidArgument,
        429 => Code::ResourceExhausted,
        503 => Code::Unavailable,
        504 => Code::DeadlineExceeded,
        _ => Code::Internal,
    };
    Status::new(code, error.message.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expiry_time_defaults_to_one_day_and_saturates() {
        for (ttl, expected) in [(0, 86_500), (5, 105), (u64::MAX, u64::MAX)] {
            assert_eq!(expiry_time(100, ttl), expected, "{ttl}");
        }
    }

    #[test]
    fn a_listed_token_reveals_no_secret() {
        let (token, stored) = join::create("hash", Scope::Server, Some(7), "for a server");
        let (salt, hash) = (stored.salt.clone(), stored.hash.clone());
        let listed = listed_token(stored);
        assert_eq!(
            (listed.id.as_str(), listed.role()),
            (token.id.as_str(), JoinRole::Server)
        );
        assert_eq!(
            (listed.expires, listed.description.as_str()),
            (7, "for a server")
        );
        let debug_text = format!("{listed:?}");
        for secret in [token.secret, salt, hash] {
            assert!(!debug_text.contains(&secret), "{debug_text}");
        }
    }
}
