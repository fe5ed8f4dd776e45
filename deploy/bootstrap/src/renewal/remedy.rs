//! Tells the administrator what to do when the node refuses a server's certificate.

use caravel_client::JoinError;
use rustls::CertificateError::{
    BadSignature, Expired, ExpiredContext, NotValidYet, NotValidYetContext, UnknownIssuer,
};

/// The error of a node's first attempt to renew its certificate. The node first authenticates with
/// its current certificate and, if that is refused, with its join token. If both attempts fail,
/// this value is attached to the second error as context. The whole message then reads
/// "FIRST ERROR; with its token: SECOND ERROR".
#[derive(Debug, thiserror::Error)]
#[error("{0}; with its token")]
pub(super) struct FirstAttempt(pub JoinError);

/// Returns the remedy for a rejected server certificate, or `None` if `error` has another cause.
pub(super) fn tls_remedy(error: &anyhow::Error) -> Option<&'static str> {
    // The TLS error can be in three places: in the `JoinError` of the first attempt, in that of the
    // last attempt, or among the sources of another error, such as that of an API request.
    let first = error.downcast_ref::<FirstAttempt>();
    let attempts = [first.map(|first| &first.0), error.downcast_ref()];
    let causes = attempts.into_iter().filter_map(|attempt| match attempt? {
        JoinError::Clock(_, cause) | JoinError::WrongCluster(_, cause) => Some(&**cause),
        _ => None,
    });
    causes
        .chain(caravel_tls::tls_cause(error.as_ref()))
        .find_map(remedy)
}

fn remedy(error: &rustls::Error) -> Option<&'static str> {
    let rustls::Error::InvalidCertificate(cause) = error else {
        return None;
    };
    match cause {
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
            Some("this machine's clock or the server's is wrong: synchronize both with NTP")
        }
        UnknownIssuer | BadSignature => Some(
            "the server has a different CA than this node: to join its cluster, delete tls in node-data-dir and restart with a new token",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_tls_error_is_recognized_by_its_type_and_not_by_its_text() {
        let cause = || rustls::Error::from(UnknownIssuer);
        let join = || JoinError::WrongCluster("a".into(), Box::new(cause()));
        let request = kube::Error::Service(std::io::Error::other(cause()).into());
        for (error, has_remedy) in [
            (anyhow!(request), true),
            (anyhow!(join()), true),
            (anyhow!("refused").context(FirstAttempt(join())), true),
            (anyhow!(cause().to_string()), false),
        ] {
            assert_eq!(tls_remedy(&error).is_some(), has_remedy, "{error:#}");
        }
    }
}
