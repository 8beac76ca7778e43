//! How series are combined: by which function, and by which labels.

use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Aggregation {
    Sum,
    Avg,
    Min,
    Max,
    Count,
    Group,
    StdDev,
    StdVar,
    Quantile,
    TopK,
    BottomK,
}

/// The labels by which series are grouped or matched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Labels {
    Only(BTreeSet<String>),
    AllBut(BTreeSet<String>),
}
