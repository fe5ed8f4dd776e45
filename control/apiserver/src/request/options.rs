//! Parses the options of a write: `dryRun`, `fieldValidation`, `fieldManager` and `force`.
//! Upstream: apimachinery/pkg/apis/meta/v1/validation, with its messages.

use crate::request::query::Query;
use caravel_api::{ApiError, FieldError, FieldErrors, Path};

/// The `fieldValidation` option, which says how unknown fields are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) enum Validation {
    Ignore,
    #[default]
    Warn,
    Strict,
}

/// Options of create, update and patch.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteOptions {
    pub dry_run: bool,
    pub validation: Validation,
    /// The field manager that is recorded in managedFields.
    pub manager: String,
    /// Whether the client named the manager itself.
    pub manager_given: bool,
    /// Whether a server-side apply takes conflicting fields from other managers.
    pub force: Option<bool>,
    /// Whether a create succeeds although the object exists. This is set for the dry run of a
    /// create that would replace a built-in APIService. A real create deletes the built-in object
    /// first, so the dry run must not fail with AlreadyExists.
    pub ignores_existing: bool,
}

impl WriteOptions {
    /// Parses and validates the options. `kind` is `CreateOptions`, `UpdateOptions` or
    /// `PatchOptions`, and is named in the 422 error for invalid options.
    pub(crate) fn parse(
        query: &Query,
        user_agent: Option<&str>,
        kind: &str,
    ) -> Result<Self, ApiError> {
        let mut errors = Vec::new();
        let dry_run = parse_dry_run(query.all("dryRun"), &mut errors);
        let validation = match query.text("fieldValidation").unwrap_or("Warn") {
            "Ignore" => Validation::Ignore,
            "Warn" => Validation::Warn,
            "Strict" => Validation::Strict,
            other => {
                errors.push(FieldError::not_supported(
                    &Path::new("fieldValidation"),
                    other,
                    &["Ignore", "Strict", "Warn"],
                ));
                Validation::Warn
            }
        };
        let given = query.text("fieldManager");
        if let Some(manager) = given {
            if manager.chars().count() > 128 {
                errors.push(FieldError::too_long(&Path::new("fieldManager"), 128));
            }
            if let Some(bad) = manager.chars().find(|character| character.is_control()) {
                errors.push(FieldError::invalid(
                    &Path::new("fieldManager"),
                    manager,
                    format!("should only contain printable characters, found {bad:?}"),
                ));
            }
        }
        refuse_invalid_options(kind, errors)?;
        Ok(Self {
            dry_run,
            validation,
            manager: given.map_or_else(|| manager_of(user_agent), str::to_owned),
            manager_given: given.is_some(),
            force: query.get("force").map(|_| query.flag("force")),
            ignores_existing: false,
        })
    }
}

fn parse_dry_run<'a>(values: impl Iterator<Item = &'a str>, errors: &mut Vec<FieldError>) -> bool {
    let mut dry = false;
    for value in values {
        match value {
            "All" => dry = true,
            "" => {}
            other => errors.push(FieldError::not_supported(
                &Path::new("dryRun"),
                other,
                &["All"],
            )),
        }
    }
    dry
}

/// Validates a `dryRun` list from a request body (`DeleteOptions.dryRun`), and returns whether it requests a dry run.
pub(crate) fn dry_run_list(values: &[String], kind: &str) -> Result<bool, ApiError> {
    let mut errors = Vec::new();
    let dry = parse_dry_run(values.iter().map(String::as_str), &mut errors);
    refuse_invalid_options(kind, errors)?;
    Ok(dry)
}

/// Returns 422 for the options object `kind` unless `errors` is empty.
pub(crate) fn refuse_invalid_options(kind: &str, errors: Vec<FieldError>) -> Result<(), ApiError> {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid_kind(
            "meta.k8s.io",
            kind,
            "",
            &FieldErrors(errors),
        ))
    }
}

/// The default field manager, which is the user agent up to its first slash, as in Kubernetes.
fn manager_of(user_agent: Option<&str>) -> String {
    let name = user_agent
        .unwrap_or_default()
        .split('/')
        .next()
        .unwrap_or_default();
    let name: String = name
        .chars()
        .filter(|character| !character.is_control())
        .take(128)
        .collect();
    if name.is_empty() {
        "unknown".to_owned()
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options() {
        let parse = |text: &str| {
            WriteOptions::parse(
                &Query::parse(Some(text)),
                Some("kubectl/v1.32 (linux)"),
                "CreateOptions",
            )
        };
        let plain = parse("").unwrap();
        assert_eq!(
            (plain.dry_run, plain.validation, plain.manager.as_str()),
            (false, Validation::Warn, "kubectl")
        );
        let full = parse("dryRun=All&fieldValidation=Strict&fieldManager=me").unwrap();
        assert_eq!(
            (full.dry_run, full.validation, full.manager.as_str()),
            (true, Validation::Strict, "me")
        );
        let error = parse("dryRun=x").unwrap_err();
        assert_eq!(error.code, 422);
        assert_eq!(
            error.message,
            "CreateOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: \"x\": supported values: \"All\""
        );
    }
}
