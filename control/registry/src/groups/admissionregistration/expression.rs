//! The CEL environment of admission: which variables an expression may use, and which type it must have.
//! Follows `apiserver/pkg/admission/plugin/cel/compile.go`.

use std::collections::BTreeMap;
use std::rc::Rc;

use caravel_cel::{AUTHORIZER, CompileError, Patterns, Program, Type};
use k8s_openapi::api::admissionregistration::v1::Variable;

use crate::validation::error_list::{ErrorList, FieldPath};

const STRING: Type = Type::named("string");

/// The role of an expression, which determines its result type and its variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A match condition or a validation.
    Condition,
    Variable,
    Message,
    AuditAnnotation,
    ApplyConfiguration,
    JsonPatch,
}

/// Why an expression cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ExpressionError {
    #[error("compilation failed: {0}")]
    Compile(#[from] CompileError),
    #[error("must evaluate to {wanted} but got {found}")]
    Type { wanted: String, found: String },
}

/// The declarations for the expressions of one webhook or policy.
pub struct Environment {
    /// The top-level CEL variables, such as `object` and `request`.
    declared: Vec<(&'static str, Type)>,
    /// The policy's `spec.variables`, which expressions read as `variables.NAME`.
    variables: Rc<BTreeMap<String, Type>>,
    /// Tracks the total compiled size of the regular expressions, which is limited.
    patterns: Patterns,
}

fn object_type<const N: usize>(fields: [(&str, Type); N]) -> Type {
    Type::Object(Rc::new(
        fields.map(|(name, ty)| (name.to_owned(), ty)).into(),
    ))
}

fn request() -> Type {
    let group_version_and = |third_field| {
        object_type([
            ("group", STRING),
            ("version", STRING),
            (third_field, STRING),
        ])
    };
    // The last argument of a list or map type is its maximum size, which is only used to estimate
    // costs.
    let strings = Type::List(STRING.into(), 1);
    let user = object_type([
        ("username", STRING),
        ("uid", STRING),
        ("groups", strings.clone()),
        ("extra", Type::Map("string", strings.into(), 1)),
    ]);
    object_type([
        ("kind", group_version_and("kind")),
        ("resource", group_version_and("resource")),
        ("subResource", STRING),
        ("requestKind", group_version_and("kind")),
        ("requestResource", group_version_and("resource")),
        ("requestSubResource", STRING),
        ("name", STRING),
        ("namespace", STRING),
        ("operation", STRING),
        ("userInfo", user),
        ("dryRun", Type::BOOL),
        ("options", Type::DYN),
    ])
}

impl Environment {
    /// Creates an environment in which `object` and `params` have the type `dyn`.
    pub fn new(has_params: bool) -> Self {
        Self::typed(Type::DYN, has_params.then_some(Type::DYN))
    }

    pub(super) fn typed(object: Type, params: Option<Type>) -> Self {
        let mut declared = vec![
            ("object", object.clone()),
            ("oldObject", object),
            ("request", request()),
            ("namespaceObject", Type::DYN),
        ];
        declared.extend(params.map(|params| ("params", params)));
        Self {
            declared,
            variables: Rc::default(),
            patterns: Patterns::default(),
        }
    }

    /// Compiles a policy's variable and declares it for later expressions, in place of any earlier
    /// variable of that name. A variable that does not compile is declared as `dyn`.
    pub fn declare(&mut self, variable: &Variable) -> Result<Program, ExpressionError> {
        let compiled = self.check(&variable.expression, Purpose::Variable);
        let result = compiled
            .as_ref()
            .map_or(Type::DYN, |(_, result)| result.clone());
        Rc::make_mut(&mut self.variables).insert(variable.name.clone(), result);
        compiled.map(|(program, _)| program)
    }

    pub fn compile(&mut self, source: &str, purpose: Purpose) -> Result<Program, ExpressionError> {
        let (program, result) = self.check(source, purpose)?;
        let wanted: &[&str] = match purpose {
            Purpose::Condition => &["bool"],
            Purpose::Variable => &["dyn"],
            Purpose::Message => &["string"],
            Purpose::AuditAnnotation => &["string", "null_type"],
            Purpose::ApplyConfiguration => &["object"],
            Purpose::JsonPatch => &["list"],
        };
        if wanted.iter().any(|name| result.may_be(name)) {
            return Ok(program);
        }
        Err(ExpressionError::Type {
            wanted: wanted.join(" or "),
            found: result.name().to_string(),
        })
    }

    fn check(
        &mut self,
        source: &str,
        purpose: Purpose,
    ) -> Result<(Program, Type), ExpressionError> {
        let mut declared = self.declared.clone();
        declared.push(("variables", Type::Object(self.variables.clone())));
        if purpose != Purpose::Message {
            declared.push(("authorizer", Type::named(AUTHORIZER)));
        }
        if matches!(
            purpose,
            Purpose::Variable | Purpose::ApplyConfiguration | Purpose::JsonPatch
        ) {
            let operation = object_type([
                ("op", STRING),
                ("path", STRING),
                ("from", STRING),
                ("value", Type::DYN),
            ]);
            // A name that ends with `{}` declares a type that an expression may construct, as in
            // `Object{spec: ...}`.
            declared.extend([("Object{}", Type::DYN), ("JSONPatch{}", operation)]);
        }

        let program = Program::parse(source.trim())?;
        let checked = program.check(&declared, &mut self.patterns)?;
        Ok((program, checked.result))
    }

    /// Reports an expression that is missing or does not compile.
    pub(super) fn validate(
        &mut self,
        errors: &mut ErrorList,
        source: &str,
        purpose: Purpose,
        at: &FieldPath,
    ) {
        if source.trim().is_empty() {
            errors.required(at, "expression is not specified");
        } else if let Err(why) = self.compile(source, purpose) {
            errors.invalid(at, source, why.to_string());
        }
    }
}
