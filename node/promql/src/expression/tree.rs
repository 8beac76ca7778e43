//! The tree of operations that a planned expression consists of.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use super::Leaf;
use super::grouping::{Aggregation, Labels};
use crate::Notes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arithmetic {
    Add,
    Sub,
    Mul,
    Div,
    Mod,
    Pow,
    Atan2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    NotEqual,
    Greater,
    Less,
    GreaterOrEqual,
    LessOrEqual,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetOperation {
    And,
    Or,
    Unless,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Arithmetic(Arithmetic),
    /// The flag is true with the `bool` modifier, which makes the result 0 or 1. Otherwise the
    /// comparison filters series.
    Comparison(Comparison, bool),
    Set(SetOperation),
}

/// How the series of two operands are matched.
#[derive(Clone, Debug)]
pub struct Matching {
    pub on: Labels,
    /// Set by `group_left` and `group_right`. Otherwise matching is one-to-one.
    pub many: Option<Many>,
}

/// The operand in which several series may match one series of the other operand.
#[derive(Clone, Debug)]
pub struct Many {
    pub is_left: bool,
    /// Labels that the result copies from the other side.
    pub copied: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug)]
pub enum Function {
    /// Applied to each value on its own.
    Each(fn(f64) -> f64),
    Round,
    Clamp,
    ClampMin,
    ClampMax,
    Scalar,
    Vector,
    Time,
    /// `timestamp`: returns the end of the last full window for a selector, and the evaluation time
    /// for any other operand.
    Timestamp {
        offset_ms: i64,
        window_ms: i64,
    },
    /// The sort functions only take effect in instant queries, and only as the outermost function.
    Sort,
    SortDescending,
}

/// Sets a label to a value derived from others.
#[derive(Clone, Debug)]
pub enum Relabel {
    Replace { to: String, template: String, from: String, regex: Regex },
    Join { to: String, separator: String, from: Vec<String> },
}

/// Functions that operate on the samples in a time range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverTime {
    Rate,
    Increase,
    Delta,
    LastRate,
    LastDelta,
    Slope,
    Prediction,
    Changes,
    Resets,
    Count,
    Sum,
    Avg,
    Min,
    Max,
    Last,
    StdDev,
    StdVar,
    Quantile,
    Present,
}

/// The time range before each point, and the step within it, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub range_ms: i64,
    pub step_ms: i64,
    pub offset_ms: i64,
}

#[derive(Clone, Debug)]
pub enum Node {
    Number(f64),
    /// Index into [`Plan::leaves`].
    Leaf(usize),
    Negate(Box<Node>),
    Aggregate {
        operation: Aggregation,
        k: Option<Box<Node>>,
        by: Labels,
        of: Box<Node>,
    },
    /// Counts how many series have each value. The value becomes a label.
    CountValues {
        label: String,
        by: Labels,
        of: Box<Node>,
    },
    Binary {
        operator: Operator,
        matching: Matching,
        left: Box<Node>,
        right: Box<Node>,
    },
    Call {
        function: Function,
        arguments: Vec<Node>,
    },
    Relabel {
        relabel: Relabel,
        of: Box<Node>,
    },
    /// Yields 1 at points where the operand has no series.
    Absent {
        labels: BTreeMap<String, String>,
        offset_ms: i64,
        of: Box<Node>,
    },
    OverTime {
        function: OverTime,
        parameters: Vec<Node>,
        span: Span,
        of: Box<Node>,
    },
}

#[derive(Clone, Debug)]
pub enum Root {
    Text(String),
    Node(Node),
    /// A range vector on its own: the result is its samples.
    Samples {
        node: Node,
        span: Span,
    },
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub root: Root,
    pub leaves: Vec<Leaf>,
    /// Notes on how the expression was interpreted.
    pub notes: Notes,
}
