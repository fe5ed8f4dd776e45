//! The user that a client certificate names, for the API server and for nodes alike.

use x509_parser::x509::X509Name;

/// Returns the first common name, and the groups: each organization, and `system:authenticated`.
/// `None` if that name is missing or empty. The caller has verified the certificate's chain.
pub fn user_of(subject: &X509Name<'_>) -> Option<(String, Vec<String>)> {
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    let groups = subject
        .iter_organization()
        .filter_map(|group| group.as_str().ok())
        .chain(["system:authenticated"]);
    (!name.is_empty()).then(|| (name.to_owned(), groups.map(str::to_owned).collect()))
}
