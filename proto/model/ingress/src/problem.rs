//! A part of an Ingress that has no effect, as its event reports it.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub reason: &'static str,
    pub message: String,
}
