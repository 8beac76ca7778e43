//! Describes rows that were deleted or counted again, but are still in history files. SQL skips them
//! until the files have been rewritten. Nodes send these types to each other, also between builds.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::history::OfMetric;
use crate::replay::Days;
use crate::replay::deleted::Numbers;

/// The rows to skip in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeletedRows {
    /// The events with these numbers. Each shard numbers its own.
    Events(#[serde(with = "as_steps")] Arc<Numbers>),
    /// For each pair, the windows of these metrics on these days. Their replacements have the same
    /// metrics and days, but are in other files.
    Windows(Vec<(Vec<OfMetric>, Vec<Days>)>),
}

/// The files that share a description of deleted rows, so that it is sent only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedIn {
    /// Positions in the list of files in the same message. A file has at most one description.
    pub files: Vec<usize>,
    pub rows: Arc<DeletedRows>,
}

/// Encodes numbers by [`Numbers::steps`], which have far fewer digits.
mod as_steps {
    use serde::{Deserializer, Serializer};

    use super::{Arc, Deserialize, Numbers};

    pub fn serialize<S: Serializer>(numbers: &Numbers, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(numbers.steps())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Arc<Numbers>, D::Error> {
        Vec::deserialize(from).map(|steps| Arc::new(Numbers::from_steps(&steps)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_travel_as_gaps_and_lengths() {
        let rows = DeletedRows::Events(Numbers::of(vec![0, 9_000, 9_001, 9_005]).into());
        let json = r#"{"events":[[0,1],[8999,2],[3,1]]}"#;
        assert_eq!(serde_json::to_string(&rows).expect("encodes"), json);
        assert_eq!(serde_json::from_str::<DeletedRows>(json).expect("decodes"), rows);
    }
}
