//! The standard gRPC health service (grpc.health.v1). It reports the result of `/readyz` for every
//! service, and for the server as a whole under the empty name.
//!
//! The status is computed for each request, so it cannot be stale. As the protocol requires, an
//! unknown service gives NOT_FOUND from `Check` and SERVICE_UNKNOWN from `Watch`.

use super::SERVICES;
use crate::endpoints::health::{HealthChecks, is_ready};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// How often a `Watch` call evaluates readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(crate) struct HealthService(pub Arc<HealthChecks>);

fn is_known(service: &str) -> bool {
    service.is_empty() || SERVICES.contains(&service)
}

fn status(checks: &HealthChecks, service: &str) -> ServingStatus {
    match (is_known(service), is_ready(checks)) {
        (false, _) => ServingStatus::ServiceUnknown,
        (true, true) => ServingStatus::Serving,
        (true, false) => ServingStatus::NotServing,
    }
}

/// The state of one gRPC health watch.
struct HealthWatch {
    checks: Arc<HealthChecks>,
    service: String,
    last: Option<ServingStatus>,
    tick: Interval,
}

impl HealthWatch {
    async fn next(mut self) -> Option<(Result<HealthCheckResponse, Status>, Self)> {
        let shutting_down = self.checks.shutting_down.clone();
        loop {
            if self.last.is_some() && shutting_down.is_cancelled() {
                return None;
            }
            // Shutdown interrupts the wait, so that the client's last message is NOT_SERVING.
            shutting_down.run_until_cancelled(self.tick.tick()).await;
            let current = status(&self.checks, &self.service);
            if self.last != Some(current) {
                self.last = Some(current);
                let response = HealthCheckResponse {
                    status: current.into(),
                };
                return Some((Ok(response), self));
            }
        }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let service = request.into_inner().service;
        if !is_known(&service) {
            return Err(Status::not_found("there is no such service"));
        }
        Ok(Response::new(HealthCheckResponse {
            status: status(&self.0, &service).into(),
        }))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut tick = interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let watching = HealthWatch {
            checks: self.0.clone(),
            service: request.into_inner().service,
            last: None,
            tick,
        };
        Ok(Response::new(
            stream::unfold(watching, HealthWatch::next).boxed(),
        ))
    }
}
