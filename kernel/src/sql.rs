//! Runs an SQL92 expression on the properties of a message. `sql92/terms.py` is the meaning, and writes the steps.

use std::cmp::Ordering;

use memchr::memmem::Finder;

use crate::bytes::need;
use crate::properties::{NAME_END, VALUE_END, pairs};

/// An `i128` holds this many digits. A longer number is left to Python.
const NUMBER_BYTES_MAX: usize = 38;
/// A double holds each integer up to this one.
const EXACT_MAX: u128 = 1 << 53;
/// Up to this many properties are searched one by one. That is faster than a walk over all.
const SEARCHED_NAMES_MAX: usize = 8;

#[derive(Clone, Copy)]
pub enum Value<'a> {
    /// A missing property, or the third truth value.
    Null,
    Bool(bool),
    Int(i128),
    Float(f64),
    /// UTF-8.
    Text(&'a [u8]),
}
use Value::{Bool, Float, Int, Null, Text};

/// A step takes its operands from a stack, and puts its result there.
pub enum Step {
    Constant(Value<'static>),
    Literal(Vec<u8>),
    Property(Vec<u8>),
    Equal,
    Order(fn(Ordering) -> bool),
    IsNull,
    /// The texts are sorted.
    Among(Vec<Vec<u8>>),
    /// A test, its pattern, and the wanted result.
    Search(fn(&[u8], &[u8]) -> bool, Vec<u8>, bool),
    /// A property as a condition.
    Bare,
    Not,
    /// OR if `true` decides, else AND.
    Join(bool),
}

impl Step {
    /// The step for an operator of `Term.steps`, with its texts. `None` for an unknown operator.
    pub fn new(operator: &str, mut texts: Vec<Vec<u8>>) -> Option<Self> {
        let (operator, wanted) = operator.strip_prefix("NOT ").map_or((operator, true), |rest| (rest, false));
        texts.sort_by(|one, other| order(one, other));
        Some(match operator {
            "literal" => Self::Literal(texts.pop()?),
            "property" => Self::Property(texts.pop()?),
            "bare" => Self::Bare,
            "=" => Self::Equal,
            ">" => Self::Order(Ordering::is_gt),
            ">=" => Self::Order(Ordering::is_ge),
            "<" => Self::Order(Ordering::is_lt),
            "<=" => Self::Order(Ordering::is_le),
            "IS NULL" => Self::IsNull,
            "IN" => Self::Among(texts),
            "CONTAINS" => Self::Search(|text, part| memchr::memmem::find(text, part).is_some(), texts.pop()?, wanted),
            "STARTSWITH" => Self::Search(<[u8]>::starts_with, texts.pop()?, wanted),
            "ENDSWITH" => Self::Search(<[u8]>::ends_with, texts.pop()?, wanted),
            "NOT" => Self::Not,
            "AND" => Self::Join(false),
            "OR" => Self::Join(true),
            _ => return None,
        })
    }
}

/// An expression in postfix order. It has no jumps, so each step runs once.
pub struct Program {
    steps: Vec<Step>,
    /// The properties that the steps read, sorted.
    names: Vec<Vec<u8>>,
    /// For each name with its separator. Empty if there are many.
    finders: Vec<Finder<'static>>,
}

impl Program {
    pub fn new(steps: Vec<Step>) -> Self {
        let mut names: Vec<_> =
            steps.iter().filter_map(|step| if let Step::Property(name) = step { Some(name.clone()) } else { None }).collect();
        names.sort_by(|one, other| order(one, other));
        names.dedup();
        let searched = names.iter().filter(|_| names.len() <= SEARCHED_NAMES_MAX);
        let finders = searched.map(|name| Finder::new(&[name.as_slice(), &[NAME_END]].concat()).into_owned()).collect();
        Self { steps, names, finders }
    }

    /// Whether the expression is true for these encoded properties. `None` leaves that to Python.
    pub fn accepts(&self, properties: &[u8]) -> Option<bool> {
        let values = self.values(properties)?;
        let mut stack = Vec::new();
        for step in &self.steps {
            let result = match step {
                Step::Constant(value) => *value,
                Step::Literal(text) => Text(text),
                Step::Property(name) => *values.get(position(&self.names, name)?)?,
                _ => apply(step, &mut stack)?,
            };
            stack.push(result);
        }
        Some(matches!(stack.pop()?, Bool(true)))
    }

    /// The value for each name. Of a repeated name, the last one counts.
    fn values<'a>(&self, properties: &'a [u8]) -> Option<Vec<Value<'a>>> {
        let mut values = vec![Null; self.names.len()];
        let checked = |text: &'a [u8]| need(!text.is_empty() && str::from_utf8(text).is_ok()).map(|()| Text(text));
        for (value, finder) in values.iter_mut().zip(&self.finders) {
            if let Some(at) = finder.find_iter(properties).filter(|&at| at == 0 || properties.get(at - 1) == Some(&VALUE_END)).last() {
                let rest = properties.get(at + finder.needle().len()..)?;
                *value = checked(rest.get(..memchr::memchr(VALUE_END, rest).unwrap_or(rest.len()))?)?;
            }
        }
        if self.names.len() > SEARCHED_NAMES_MAX {
            for (name, text) in pairs(properties) {
                if let (Some(place), Some(text)) = (position(&self.names, name), text) {
                    *values.get_mut(place)? = checked(text)?;
                }
            }
        }
        Some(values)
    }
}

/// Sorts by length first, so that a search seldom compares bytes.
fn order(one: &[u8], other: &[u8]) -> Ordering {
    one.len().cmp(&other.len()).then_with(|| one.iter().cmp(other))
}

fn position(sorted: &[Vec<u8>], text: &[u8]) -> Option<usize> {
    sorted.binary_search_by(|one| order(one, text)).ok()
}

fn apply(operator: &Step, stack: &mut Vec<Value>) -> Option<Value<'static>> {
    Some(match (operator, stack.pop()?) {
        (Step::Equal, right) => equal(stack.pop()?, right)?,
        (Step::Order(holds), right) => compare(stack.pop()?, right, *holds)?,
        (Step::Join(decisive), right) => match (stack.pop()?, right) {
            (Bool(one), _) | (_, Bool(one)) if one == *decisive => Bool(one),
            (Bool(_), Bool(_)) => Bool(!decisive),
            _ => Null,
        },
        (Step::IsNull, value) => Bool(matches!(value, Null)),
        (Step::Search(..), Null) => Bool(false),
        (_, Null) => Null,
        (Step::Search(test, pattern, wanted), Text(text)) => Bool(test(text, pattern) == *wanted),
        (Step::Among(texts), Text(text)) => Bool(position(texts, text).is_some()),
        (Step::Bare, _) => Bool(false),
        (Step::Not, Bool(value)) => Bool(!value),
        _ => return None,
    })
}

/// As in Apache: `missing = missing` is true, `missing = 1` unknown, and `1 = missing` false.
fn equal(left: Value, right: Value) -> Option<Value<'static>> {
    Some(match (left, right) {
        (Null, Null) => Bool(true),
        (Null, _) => Null,
        (Text(one), Text(other)) => Bool(one == other),
        (Bool(one), Bool(other)) => Bool(one == other),
        (Text(text), Bool(value)) | (Bool(value), Text(text)) => Bool(text.eq_ignore_ascii_case(b"true") == value),
        (_, Null | Bool(_)) | (Bool(_), _) => Bool(false),
        _ => compare(left, right, Ordering::is_eq)?,
    })
}

/// Compares as numbers. A text is read as the type of the other operand, and two texts as doubles in Java's order.
fn compare(left: Value, right: Value, holds: fn(Ordering) -> bool) -> Option<Value<'static>> {
    let order = match (beside(left, right)?, beside(right, left)?) {
        (Null, _) | (_, Null) => return Some(Null),
        (Int(one), Int(other)) => one.cmp(&other),
        (Float(one), Float(other)) if matches!((left, right), (Text(_), Text(_))) => one.total_cmp(&other),
        (one, other) => exact_double(one)?.partial_cmp(&exact_double(other)?)?,
    };
    Some(Bool(holds(order)))
}

/// An operand as a number, or `Null` if it is none.
fn beside<'a>(value: Value<'a>, other: Value) -> Option<Value<'a>> {
    match (value, other) {
        (_, Null) => Some(Null),
        (Text(text), _) => number(text, matches!(other, Int(_))),
        (Int(value), Float(_)) => Some(Float(value as f64)),
        _ => Some(value),
    }
}

fn exact_double(value: Value) -> Option<f64> {
    match value {
        Float(value) => Some(value),
        Int(value) if value.unsigned_abs() <= EXACT_MAX => Some(value as f64),
        _ => None,
    }
}

/// Reads a plain decimal number. Java's other forms (spaces, suffixes, hexadecimal, NaN, foreign digits) are left to Python.
fn number(text: &[u8], integer_first: bool) -> Option<Value<'static>> {
    let first = text.get(..4).unwrap_or(text).utf8_chunks().next().and_then(|chunk| chunk.valid().chars().next());
    if !first.is_some_and(|first| first.is_numeric() || matches!(first, '\0'..=' ' | '+' | '-' | '.' | 'N' | 'I')) {
        return Some(Null);
    }
    need(text.len() <= NUMBER_BYTES_MAX && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E')))?;
    let text = str::from_utf8(text).ok()?;
    if integer_first && let Ok(value) = text.parse() {
        return Some(Int(value));
    }
    Some(text.parse().map_or(Null, Float))
}
