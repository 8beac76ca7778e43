//! Tells from the bounds of some parts of a table, such as its files, which of them a filter excludes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, BooleanArray, TimestampMicrosecondArray};
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::{Column, ScalarValue};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_optimizer::pruning::{PruningPredicateBuilder, PruningStatistics};

use crate::table::columns::TIME;

/// By column, the least and the greatest value in each part.
pub struct Bounds(HashMap<&'static str, [ArrayRef; 2]>);

impl Bounds {
    /// From the first and last time of each part, in UTC milliseconds.
    pub fn of_times(times: impl Iterator<Item = [i64; 2]> + Clone) -> Self {
        let column = |end: usize| {
            let times = times.clone().map(|ends| ends[end].saturating_mul(1_000));
            Arc::new(TimestampMicrosecondArray::from_iter_values(times).with_timezone("UTC")) as _
        };
        Self([(TIME, [column(0), column(1)])].into())
    }

    /// Adds a column that has a single value in each part.
    pub fn with_constant(mut self, column: &'static str, values: ArrayRef) -> Self {
        self.0.insert(column, [values.clone(), values]);
        self
    }

    /// The parts that may have rows that pass a filter. If that cannot be decided, all do.
    pub fn matching<T>(
        &self,
        parts: impl IntoIterator<Item = T>,
        schema: &SchemaRef,
        filter: Option<&Arc<dyn PhysicalExpr>>,
    ) -> Vec<T> {
        let builder = PruningPredicateBuilder::new().with_file_schema(schema.clone());
        let kept = filter.and_then(|filter| builder.build(filter.clone())?.prune(self).ok());
        let mut kept = kept.into_iter().flatten();
        parts.into_iter().filter(|_| kept.next().unwrap_or(true)).collect()
    }
}

impl PruningStatistics for Bounds {
    fn min_values(&self, column: &Column) -> Option<ArrayRef> {
        self.0.get(column.name()).map(|[least, _]| least.clone())
    }

    fn max_values(&self, column: &Column) -> Option<ArrayRef> {
        self.0.get(column.name()).map(|[_, greatest]| greatest.clone())
    }

    fn num_containers(&self) -> usize {
        self.0[TIME][0].len()
    }

    fn null_counts(&self, _: &Column) -> Option<ArrayRef> {
        None
    }

    fn row_counts(&self) -> Option<ArrayRef> {
        None
    }

    fn contained(&self, _: &Column, _: &HashSet<ScalarValue>) -> Option<BooleanArray> {
        None
    }
}
