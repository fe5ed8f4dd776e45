//! A safe wrapper around libyaml's event parser.
//!
//! Kubernetes uses go-yaml, whose scanner is a port of libyaml, so the two accept the same syntax.
//! That syntax is looser than the YAML 1.2 that other parsers enforce. It allows `[tar, -f, -]`,
//! and a quoted string that continues without indentation.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::mem::MaybeUninit;

use libyaml_rs as sys;

use crate::error::{Error, Position};

/// libyaml compares each `%TAG` directive with all others and copies its prefix for every use, so a
/// larger total would cost quadratic time and memory.
const MAX_TOTAL_DIRECTIVE_BYTES: usize = 1024;

pub(crate) enum Event {
    StreamEnd,
    DocumentEnd,
    Alias(String),
    Scalar {
        text: String,
        plain: bool,
        tag: Option<String>,
        anchor: Option<String>,
    },
    SequenceStart {
        tag: Option<String>,
        anchor: Option<String>,
    },
    MappingStart {
        tag: Option<String>,
        anchor: Option<String>,
    },
    /// The end of a sequence or a mapping.
    End,
    Other,
}

pub(crate) struct Events<'a> {
    /// An owned pointer from a `Box`. The parser points into itself, so it must never move, and no
    /// Rust reference to it is kept.
    parser: *mut sys::yaml_parser_t,
    input: &'a str,
}

impl<'a> Events<'a> {
    pub(crate) fn new(input: &'a str) -> Result<Self, Error> {
        let lines = input.split(['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}']);
        let directives = lines.filter(|line| line.starts_with("%TAG"));
        if directives.map(str::len).sum::<usize>() > MAX_TOTAL_DIRECTIVE_BYTES {
            return Err(Error::new("too many %TAG directives"));
        }
        let parser = Box::into_raw(Box::<sys::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: `parser` is allocated for its type and is initialized before any other use.
        // Initialization cannot fail, because libyaml-rs aborts when it is out of memory. The
        // lifetime `'a` makes `input` outlive the parser.
        unsafe {
            _ = sys::yaml_parser_initialize(parser);
            sys::yaml_parser_set_encoding(parser, sys::YAML_UTF8_ENCODING);
            sys::yaml_parser_set_input_string(parser, input.as_ptr(), input.len() as u64);
        }
        Ok(Self { parser, input })
    }

    pub(crate) fn next(&mut self) -> Result<(Event, Position), Error> {
        let mut event = MaybeUninit::<sys::yaml_event_t>::uninit();
        // SAFETY: the parser is initialized. A parse that succeeds initializes `event`, which is copied and then deleted once.
        unsafe {
            if sys::yaml_parser_parse(self.parser, event.as_mut_ptr()).fail {
                return Err(self.error());
            }
            let event = event.assume_init_mut();
            let copy = (copy_event(event), position(event.start_mark));
            sys::yaml_event_delete(event);
            Ok(copy)
        }
    }

    fn error(&self) -> Error {
        // SAFETY: the parser is initialized, and its messages are null or static C strings.
        let (parser, problem, context) = unsafe {
            let parser = &*self.parser;
            (
                parser,
                text(parser.problem.cast()),
                text(parser.context.cast()),
            )
        };
        let mut problem = problem.unwrap_or_else(|| "invalid YAML".to_owned());
        // The parser may report the problem a line late, so also look for an invisible character in
        // the line where the enclosing construct began.
        let suspect_lines = [parser.problem_mark, parser.context_mark].into_iter();
        let mut suspect_lines =
            suspect_lines.filter_map(|mark| self.input.lines().nth(mark.line as usize));
        if let Some(hint) = suspect_lines.find_map(invisible_character_hint) {
            problem.push_str(hint);
        }
        match context {
            _ if parser.error == sys::YAML_READER_ERROR => {
                Error::new(format_args!("{problem} at byte {}", parser.problem_offset))
            }
            Some(context) => {
                let line = position(parser.context_mark).line;
                Error::new(format_args!("{context} from line {line}: {problem}"))
                    .at(position(parser.problem_mark))
            }
            None => Error::new(problem).at(position(parser.problem_mark)),
        }
    }
}

impl Drop for Events<'_> {
    fn drop(&mut self) {
        // SAFETY: the parser is initialized, came from a `Box`, and is not used again.
        unsafe {
            sys::yaml_parser_delete(self.parser);
            drop(Box::from_raw(
                self.parser.cast::<MaybeUninit<sys::yaml_parser_t>>(),
            ));
        }
    }
}

/// Returns a hint if the line has a character that looks like a space in an editor, but is not one.
fn invisible_character_hint(line: &str) -> Option<&'static str> {
    if line.trim_start_matches(' ').starts_with('\t') {
        return Some(" (the line is indented with a tab; use spaces)");
    }
    line.contains('\u{a0}')
        .then_some(" (the line has a no-break space, U+00A0; use a plain one)")
}

fn position(mark: sys::yaml_mark_t) -> Position {
    Position {
        line: mark.line as u32 + 1,
        column: mark.column as u32 + 1,
    }
}

/// # Safety
/// `pointer` is null or a C string.
unsafe fn text(pointer: *const u8) -> Option<String> {
    // SAFETY: by the contract above.
    (!pointer.is_null()).then(|| {
        unsafe { CStr::from_ptr(pointer.cast()) }
            .to_string_lossy()
            .into_owned()
    })
}

/// # Safety
/// `event` was initialized by `yaml_parser_parse`, and has not been changed since.
unsafe fn copy_event(event: &sys::yaml_event_t) -> Event {
    // SAFETY: `type_` says which member of the union is set, and a scalar's `value` has `length` bytes.
    unsafe {
        match event.type_ {
            sys::YAML_STREAM_END_EVENT | sys::YAML_NO_EVENT => Event::StreamEnd,
            sys::YAML_DOCUMENT_END_EVENT => Event::DocumentEnd,
            sys::YAML_ALIAS_EVENT => {
                Event::Alias(text(event.data.alias.anchor).unwrap_or_default())
            }
            sys::YAML_SCALAR_EVENT => {
                let scalar = &event.data.scalar;
                let bytes = std::slice::from_raw_parts(scalar.value, scalar.length as usize);
                Event::Scalar {
                    text: String::from_utf8_lossy(bytes).into_owned(),
                    plain: scalar.style == sys::YAML_PLAIN_SCALAR_STYLE,
                    tag: text(scalar.tag),
                    anchor: text(scalar.anchor),
                }
            }
            sys::YAML_SEQUENCE_START_EVENT => Event::SequenceStart {
                tag: text(event.data.sequence_start.tag),
                anchor: text(event.data.sequence_start.anchor),
            },
            sys::YAML_MAPPING_START_EVENT => Event::MappingStart {
                tag: text(event.data.mapping_start.tag),
                anchor: text(event.data.mapping_start.anchor),
            },
            sys::YAML_SEQUENCE_END_EVENT | sys::YAML_MAPPING_END_EVENT => Event::End,
            _ => Event::Other,
        }
    }
}
