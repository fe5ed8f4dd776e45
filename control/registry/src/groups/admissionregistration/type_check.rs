//! Type-checks the CEL expressions of a ValidatingAdmissionPolicy against the schemas of the kinds
//! that its rules name. A type error is only a warning, and does not make the policy invalid.

use std::collections::BTreeMap;
use std::rc::Rc;

use caravel_api::catalog::Catalog;
use caravel_api::{ResourceType, ResourceTypeRef};
use caravel_cel::Type;
use caravel_schema::tree::{Scalar, Shape, TypeRef};
use k8s_openapi::api::admissionregistration::v1::{
    ExpressionWarning, ValidatingAdmissionPolicySpec,
};

use super::expression::{Environment, Purpose};
use crate::decoding::fields::types;
use crate::groups::extension::blocking::blocking;
use crate::groups::extension::custom;

/// The maximum number of kinds that one policy is checked against.
const MAX_KINDS: usize = 10;

/// One expression of the policy, with its type errors for the kinds that were checked so far.
struct Expression<'a> {
    field_ref: String,
    source: &'a str,
    purpose: Purpose,
    errors: Vec<String>,
}

/// Compiles the policy's validations once for each kind that its rules name, with that kind's type
/// for `object`. Returns one warning for each expression that fails, with a line for each kind.
pub fn warnings(spec: &ValidatingAdmissionPolicySpec, catalog: &Catalog) -> Vec<ExpressionWarning> {
    let mut expressions = Vec::new();
    for (index, validation) in spec.validations.iter().flatten().enumerate() {
        let at = |field| format!("spec.validations[{index}].{field}");
        expressions.push(Expression {
            field_ref: at("expression"),
            source: validation.expression.as_str(),
            purpose: Purpose::Condition,
            errors: Vec::new(),
        });
        if let Some(source) = &validation.message_expression {
            expressions.push(Expression {
                field_ref: at("messageExpression"),
                source: source.as_str(),
                purpose: Purpose::Message,
                errors: Vec::new(),
            });
        }
    }
    // `blocking` provides the large stack that CEL needs.
    blocking(|| {
        // The variable `params` has the type of `paramKind`, or `dyn` if that kind is not served.
        let params = spec.param_kind.as_ref().map(|kind| {
            let named = kind.api_version.as_deref().zip(kind.kind.as_deref());
            let resource_type =
                named.and_then(|(version, kind)| catalog.by_api_version(version, kind));
            resource_type.map_or(Type::DYN, |resource_type| cel_type_of_kind(resource_type))
        });
        for resource_type in catalog
            .resource_types()
            .filter(|resource_type| is_named(spec, resource_type))
            .take(MAX_KINDS)
        {
            let mut environment =
                Environment::typed(cel_type_of_kind(resource_type), params.clone());
            for variable in spec.variables.iter().flatten() {
                // A variable that does not compile is declared as `dyn`.
                let _ = environment.declare(variable);
            }
            for expression in &mut expressions {
                if let Err(why) = environment.compile(expression.source, expression.purpose) {
                    expression.errors.push(format!(
                        "{}/{}, Kind={}: {why}",
                        resource_type.group, resource_type.version, resource_type.kind
                    ));
                }
            }
        }
    });
    let failed = expressions
        .into_iter()
        .filter(|expression| !expression.errors.is_empty());
    let warnings = failed.map(|expression| ExpressionWarning {
        field_ref: expression.field_ref,
        warning: expression.errors.join("\n"),
    });
    warnings.collect()
}

/// Whether a rule of the policy names this resource explicitly. Wildcards do not count.
fn is_named(spec: &ValidatingAdmissionPolicySpec, resource_type: &ResourceTypeRef) -> bool {
    let has =
        |list: &Option<Vec<String>>, value: &str| list.iter().flatten().any(|one| one == value);
    let rules = spec
        .match_constraints
        .iter()
        .flat_map(|constraints| &constraints.resource_rules);
    rules.flatten().any(|rule| {
        has(&rule.api_groups, &resource_type.group)
            && has(&rule.api_versions, &resource_type.version)
            && has(&rule.resources, &resource_type.plural)
    })
}

fn cel_type_of_kind(resource_type: &ResourceType) -> Type {
    // `custom::rules` is `None` for a built-in kind. `types` returns a kind's schema.
    let Some(rules) = custom::rules(resource_type) else {
        return cel_type_of_shape(types(resource_type), &mut Vec::new());
    };
    // The CEL type of a custom resource is made for its CRD's validation rules, which can read only
    // `name` and `generateName` of the metadata. A policy can read all of the metadata, so that
    // field's type is replaced.
    match (rules.cel_type(), types(resource_type).child("metadata")) {
        (Type::Object(mut fields), Some(metadata)) => {
            Rc::make_mut(&mut fields).insert(
                "metadata".to_owned(),
                cel_type_of_shape(metadata, &mut Vec::new()),
            );
            Type::Object(fields)
        }
        _ => Type::DYN,
    }
}

/// Converts a schema type to a CEL type. `outer` holds the enclosing types, so that a recursive
/// reference becomes `dyn`.
fn cel_type_of_shape<'a>(ty: TypeRef<'a>, outer: &mut Vec<&'a Shape>) -> Type {
    let shape = ty.shape();
    if outer.iter().any(|known| std::ptr::eq(*known, shape)) {
        return Type::DYN;
    }
    outer.push(shape);
    let mut child = |name: &str| {
        ty.child(name)
            .map_or(Type::DYN, |child| cel_type_of_shape(child, outer))
    };
    let found = match shape {
        Shape::Struct {
            fields,
            open: false,
            ..
        } => {
            let fields = fields
                .iter()
                .map(|field| (field.name.to_string(), child(&field.name)));
            Type::Object(Rc::new(fields.collect::<BTreeMap<_, _>>()))
        }
        // `child` of any key gives the type of a map's values. The 1 is a maximum size, which only
        // cost estimates use.
        Shape::Map { .. } => Type::Map("string", child("").into(), 1),
        Shape::List { .. } => Type::List(cel_type_of_shape(ty.item(), outer).into(), 1),
        Shape::Scalar(Scalar::String | Scalar::Bytes) => Type::named("string"),
        Shape::Scalar(Scalar::Number) => Type::named("int"),
        Shape::Scalar(Scalar::Boolean) => Type::BOOL,
        _ => Type::DYN,
    };
    outer.pop();
    found
}
