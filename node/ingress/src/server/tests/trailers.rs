//! A seeded property test: a client cannot use trailers to smuggle in a header that the proxy
//! removes from requests. The pod gets neither the trailers nor the `Trailer` header that announces
//! them.

use http::{HeaderMap, HeaderValue};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::peers::{Peers, Protocols};
use super::*;

/// Headers that the proxy removes from a request, either always or because of a route's nginx
/// snippet or authentication.
const NAMES: [&str; 6] = [
    "x-forwarded-for",
    "x_real_ip",
    "forwarded",
    "proxy",
    "x-role",
    "remote-user",
];

#[tokio::test(start_paused = true)]
async fn a_removed_header_does_not_arrive_as_a_trailer() {
    let snippet =
        json!({"nginx.ingress.kubernetes.io/configuration-snippet": "proxy_set_header X-Role '';"});
    for seed in 0..32 {
        let random = &mut StdRng::seed_from_u64(seed);
        let protocols = Protocols::choose_randomly(random);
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
        // `Peers` is a client and a pod with the proxy between them. `call.request` is the request
        // as the pod receives it, and `call.upload` sends the client's body.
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
