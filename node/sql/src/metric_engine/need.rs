//! Works out what a query needs from a table of windows: the columns and times that it groups or
//! filters by, and the columns that it aggregates. The shards may merge windows that agree in all
//! of the former into one row, because that does not change the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::catalog::TableProvider;
use datafusion::common::tree_node::{Transformed, TreeNode, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, ScalarValue};
use datafusion::logical_expr::expr::{
    AggregateFunction, AggregateFunctionParams, Case, Cast, InList,
};
use datafusion::logical_expr::utils::split_conjunction;
use datafusion::logical_expr::{Aggregate, BinaryExpr, Expr, LogicalPlan, Operator};

use super::table_of;
use crate::table::columns::{Columns, DEFINED, EVENTS, METRIC, Source, TIME};
use crate::table::files::Files;

/// Columns that identify a window, in addition to the dimensions of defined metrics. The first one
/// is the name of the metric.
const KEYS: [&str; 5] = [METRIC, "source", "device_type", "country_code", DEFINED];
/// The key columns of the table of events.
const KEYS_OF_EVENTS: [&str; 4] = ["event", "source", "device_type", "country_code"];
/// Additive columns: the value for several windows is the sum of their values.
const SUMS: [&str; 5] = ["events", "count", "value_count", "value_weight", "sum"];

/// The information about windows that a query needs.
#[derive(Debug, Default)]
pub struct Need {
    /// Columns whose values must be distinguished.
    pub keys: BTreeSet<String>,
    /// Columns that are aggregated.
    pub sums: BTreeSet<String>,
    /// Expressions of a window's time. Consecutive windows with equal values for all of them cannot
    /// be distinguished.
    pub times: Vec<Expr>,
    /// Conditions on the time.
    pub when: Vec<Expr>,
    /// If set, only the metrics with these names are needed.
    pub names: Option<Vec<String>>,
    /// If set, only defined metrics (`true`) or only the other metrics (`false`) are needed.
    pub defined: Option<bool>,
    /// Filters on other key columns: for each column, the values that are needed.
    pub only: BTreeMap<String, Vec<String>>,
}

/// Analyses expressions over the columns of one table.
pub struct ExprAnalysis<'t> {
    columns: &'t Columns,
    keys: &'static [&'static str],
    pub need: Need,
}

impl Need {
    /// Determines what an aggregate needs from the single table below it. `None` if it needs
    /// individual windows, or if that is uncertain.
    pub fn of(aggregate: &Aggregate) -> Option<(Arc<dyn TableProvider>, Self)> {
        let mut scan = &*aggregate.input;
        while !matches!(scan, LogicalPlan::TableScan(_)) {
            let [input] = scan.inputs()[..] else { return None };
            scan = input;
        }
        let table = table_of(scan)?;
        let columns =
            table.downcast_ref::<Files>().filter(|files| files.name != EVENTS)?.columns.clone();
        let mut analysis = ExprAnalysis { columns: &columns, keys: &KEYS, need: Self::default() };
        let made = analysis.trace(&aggregate.input)?;
        let resolved = |expr: &Expr| resolved(expr, aggregate.input.schema(), &made);
        for group in &aggregate.group_expr {
            analysis.look(&resolved(group)?)?;
        }
        for sum in &aggregate.aggr_expr {
            analysis.add_up(&resolved(sum)?)?;
        }
        let need = analysis.need;
        Some((table, need))
    }
}

/// Replaces each column of a plan in an expression with the expression over the table from which it
/// is derived.
pub fn resolved(expr: &Expr, schema: &DFSchema, made: &[Expr]) -> Option<Expr> {
    let replaced = expr.clone().transform_up(|expr| match &expr {
        Expr::Column(column) => Ok(Transformed::yes(made[schema.index_of_column(column)?].clone())),
        _ => Ok(Transformed::no(expr)),
    });
    replaced.ok().map(|replaced| replaced.data)
}

/// Whether an expression cannot be analysed from its columns alone, such as a subquery or a
/// volatile function.
fn is_odd(expr: &Expr) -> bool {
    use Expr::*;
    let is_other_query = matches!(
        expr,
        Exists(_) | InSubquery(_) | SetComparison(_) | ScalarSubquery(_) | OuterReferenceColumn(..)
    );
    is_other_query
        || matches!(expr, AggregateFunction(_) | WindowFunction(_) | Unnest(_) | Placeholder(_))
        || expr.is_volatile_node()
}

/// Whether an expression depends on the time and on nothing else.
fn is_of_time(expr: &Expr) -> bool {
    let columns = expr.column_refs();
    let is_odd = expr.exists(|part| Ok(is_odd(part))).unwrap_or(true);
    !columns.is_empty() && columns.iter().all(|column| column.name == TIME) && !is_odd
}

fn text(expr: &Expr) -> Option<String> {
    let Expr::Literal(value, _) = expr else { return None };
    value.try_as_str().flatten().map(str::to_owned)
}

/// Returns the column that a condition restricts, and the strings that it allows for that column.
fn texts(condition: &Expr) -> Option<(String, Vec<String>)> {
    match condition {
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Eq, right }) => match (&**left, &**right)
        {
            (Expr::Column(column), value) | (value, Expr::Column(column)) => {
                Some((column.name.clone(), vec![text(value)?]))
            }
            _ => None,
        },
        Expr::BinaryExpr(BinaryExpr { left, op: Operator::Or, right }) => {
            let ((column, mut values), (other, more)) = (texts(left)?, texts(right)?);
            values.extend(more);
            (column == other).then_some((column, values))
        }
        Expr::InList(InList { expr, list, negated: false }) => {
            let Expr::Column(column) = &**expr else { return None };
            Some((column.name.clone(), list.iter().map(text).collect::<Option<_>>()?))
        }
        _ => None,
    }
}

/// Whether a value is null or zero, and so does not change a sum.
fn is_nothing(value: &ScalarValue) -> bool {
    value.is_null() || ScalarValue::new_zero(&value.data_type()).is_ok_and(|zero| zero == *value)
}

impl<'t> ExprAnalysis<'t> {
    pub fn of_events(columns: &'t Columns) -> Self {
        Self { columns, keys: &KEYS_OF_EVENTS, need: Need::default() }
    }

    /// For each column of a plan, the expression over the table's columns from which it is derived.
    pub fn trace(&mut self, plan: &LogicalPlan) -> Option<Vec<Expr>> {
        match plan {
            LogicalPlan::TableScan(scan) if scan.fetch.is_none() && scan.skip.is_none() => {
                let columns = scan
                    .projected_schema
                    .fields()
                    .iter()
                    .map(|field| Expr::Column(Column::new_unqualified(field.name())));
                Some(columns.collect())
            }
            LogicalPlan::SubqueryAlias(alias) => self.trace(&alias.input),
            LogicalPlan::Filter(filter) => {
                let made = self.trace(&filter.input)?;
                let predicate = resolved(&filter.predicate, filter.input.schema(), &made)?;
                split_conjunction(&predicate)
                    .into_iter()
                    .try_for_each(|condition| self.pass(condition))?;
                Some(made)
            }
            LogicalPlan::Projection(projection) => {
                let made = self.trace(&projection.input)?;
                projection
                    .expr
                    .iter()
                    .map(|expr| resolved(expr, projection.input.schema(), &made))
                    .collect()
            }
            _ => None,
        }
    }

    fn is_key(&self, column: &str) -> bool {
        match self.columns.source(column) {
            Some(Source::Dimension(_)) => true,
            Some(_) => self.keys.contains(&column),
            None => false,
        }
    }

    /// Records the keys and time expressions that an expression depends on. `None` if it depends on
    /// anything else.
    pub fn look(&mut self, expr: &Expr) -> Option<()> {
        if is_odd(expr) {
            return None;
        }
        if is_of_time(expr) {
            if !self.need.times.contains(expr) {
                self.need.times.push(expr.clone());
            }
            return Some(());
        }
        if let Expr::Column(column) = expr {
            return self
                .is_key(&column.name)
                .then(|| _ = self.need.keys.insert(column.name.clone()));
        }
        let mut is_all = true;
        let looked = expr.apply_children(|part| {
            is_all = self.look(part).is_some();
            Ok(if is_all { TreeNodeRecursion::Continue } else { TreeNodeRecursion::Stop })
        });
        (looked.is_ok() && is_all).then_some(())
    }

    /// Records a condition that rows must meet. The plan still checks it for the rows that the
    /// shards return.
    fn pass(&mut self, condition: &Expr) -> Option<()> {
        if is_of_time(condition) {
            self.need.when.push(condition.clone());
            return Some(());
        }
        self.look(condition)?;
        match condition {
            Expr::Column(column) if column.name == DEFINED => self.need.defined = Some(true),
            Expr::Not(not) if matches!(&**not, Expr::Column(column) if column.name == DEFINED) => {
                self.need.defined = Some(false)
            }
            _ => match texts(condition) {
                Some((column, names)) if column == self.keys[0] => {
                    _ = self.need.names.get_or_insert(names)
                }
                Some((column, values)) if self.is_key(&column) => {
                    _ = self.need.only.entry(column).or_insert(values)
                }
                _ => {}
            },
        }
        Some(())
    }

    fn take(&mut self, column: &str) -> Option<()> {
        self.need.sums.insert(column.to_owned());
        Some(())
    }

    /// Records an aggregate whose result stays the same if indistinguishable windows are merged
    /// first.
    fn add_up(&mut self, expr: &Expr) -> Option<()> {
        let expr = if let Expr::Alias(alias) = expr { &*alias.expr } else { expr };
        let Expr::AggregateFunction(AggregateFunction { func, params }) = expr else { return None };
        let AggregateFunctionParams { args, distinct, filter, order_by, null_treatment } = params;
        if !order_by.is_empty() || null_treatment.is_some() {
            return None;
        }
        if let Some(filter) = filter {
            self.look(filter)?;
        }
        let column = match args.first() {
            Some(Expr::Column(column)) if !self.is_key(&column.name) => column.name.as_str(),
            _ => "",
        };
        match (func.name(), &args[..], column) {
            ("min", [_], "min") | ("max", [_], "max") | ("users", [_], "users" | "sessions")
                if !distinct =>
            {
                self.take(column)
            }
            ("quantile", [_, Expr::Literal(..)], "value") if !distinct => self.take(column),
            ("sum", [of], _) if !distinct => self.sum(of),
            // Duplicate values make no difference to `min` and `max`.
            ("min" | "max", [of], _) => self.look(of),
            ("count", [of], _) if *distinct => self.look(of),
            _ => None,
        }
    }

    /// Records an additive expression: its value for several windows is the sum of their values.
    fn sum(&mut self, expr: &Expr) -> Option<()> {
        match expr {
            Expr::Column(column)
                if SUMS.contains(&column.name.as_str()) && !self.is_key(&column.name) =>
            {
                self.take(&column.name)
            }
            Expr::Cast(Cast { expr, field }) if *field.data_type() == DataType::Float64 => {
                self.sum(expr)
            }
            Expr::Literal(value, _) => is_nothing(value).then_some(()),
            Expr::Case(Case { expr, when_then_expr, else_expr }) => {
                expr.iter().try_for_each(|expr| self.look(expr))?;
                for (when, then) in when_then_expr {
                    self.look(when)?;
                    self.sum(then)?;
                }
                else_expr.iter().try_for_each(|expr| self.sum(expr))
            }
            _ => None,
        }
    }
}
