//! A seeded property: no field that a request's head can lose reaches the pod as a trailer, or is announced as one.

use http::{HeaderMap, HeaderValue};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::peers::{Peers, Protocols};
use super::*;

/// The proxy, the snippet and the authentication of a route remove such fields.
const NAMES: [&str; 6] = [
    "x-forwarded-for",
    "x_real_ip",
    "forwarded",
    "proxy",
    "x-role",
    "remote-user",
];

#[tokio::test(start_paused = true)]
async fn what_a_head_loses_does_not_arrive_as_a_trailer() {
    let snippet =
        json!({"nginx.ingress.kubernetes.io/configuration-snippet": "proxy_set_header X-Role '';"});
    for seed in 0..32 {
        let random = &mut StdRng::seed_from_u64(seed);
        let protocols = Protocols::draw(random);
        let annotations = if random.random() {
            &snippet
        } else {
            &json!({})
        };
        let names = [(); 3].map(|()| *NAMES.choose(random).unwrap());
        let mut trailers = HeaderMap::new();
        for name in names {
            trailers.insert(name, HeaderValue::from_static("forged"));
        }
        let mut peers = Peers::new(protocols, annotations);
        let head = Request::builder().header("trailer", names.join(", "));
        let call = peers.call(head).await;
        let (head, body) = call.request.into_parts();
        let chunks = random.random_range(0..3);
        let upload = call.upload;
        spawn::connection(async move {
            for _ in 0..chunks {
                upload.send(Frame::data("x".into())).await.unwrap();
            }
            upload.send(Frame::trailers(trailers)).await.unwrap();
        });
        let received = body.collect().await.unwrap();
        assert_eq!(head.headers.get("trailer"), None, "seed {seed}");
        assert_eq!(received.trailers(), None, "seed {seed}");
        assert_eq!(received.to_bytes().len(), chunks, "seed {seed}");
    }
}
