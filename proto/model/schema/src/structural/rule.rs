//! One entry of `x-kubernetes-validations`, parsed when it is first used.

use std::sync::OnceLock;

use caravel_cel::{CompileError, Program};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::ValidationRule;

#[derive(Debug)]
pub struct Rule {
    pub source: ValidationRule,
    parsed: OnceLock<Parsed>,
}

#[derive(Debug)]
pub struct Parsed {
    pub rule: Result<Program, CompileError>,
    pub message: Option<Result<Program, CompileError>>,
    /// Whether this is a transition rule, which is one that reads `oldSelf`.
    pub transition: bool,
}

impl Rule {
    pub(super) fn new(source: ValidationRule) -> Rule {
        Rule {
            source,
            parsed: OnceLock::new(),
        }
    }

    pub fn parsed(&self) -> &Parsed {
        self.parsed.get_or_init(|| {
            let rule = Program::parse(&self.source.rule);
            let message = self.source.message_expression.as_deref();
            Parsed {
                transition: rule.as_ref().is_ok_and(|rule| rule.uses("oldSelf")),
                message: message.filter(|text| !text.is_empty()).map(Program::parse),
                rule,
            }
        })
    }

    pub fn optional_old_self(&self) -> bool {
        self.source.optional_old_self == Some(true)
    }
}
