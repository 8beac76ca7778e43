//! Parameters of a statement: how many there are, and which types the statement implies for them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{Expr, Value, visit_expressions};

use crate::plan::expressions::{null, place, text};
use crate::plan::parameters::for_each_name;
use crate::postgres::{UTC, types};

/// Returns the highest parameter number.
pub fn placeholders(statement: &Statement) -> usize {
    let mut highest = 0;
    if let Statement::Statement(inner) = statement {
        let _ = visit_expressions(inner, |expr| {
            if let Expr::Value(value) = expr
                && let Value::Placeholder(name) = &value.value
            {
                highest = highest.max(name.trim_start_matches('$').parse().unwrap_or_default());
            }
            ControlFlow::<()>::Continue(())
        });
    }
    highest
}

/// Puts a text in place of parameters that name a property or a time zone, so that a statement can
/// be described. Those have to be known for a plan, but do not change its columns.
pub fn stand_in_for_names(expr: &mut Expr) {
    for_each_name(expr, &|name| {
        if place(name).is_some() {
            *name = text(UTC);
        }
    });
}

/// Parameter types that the statement itself implies, by index from 0.
#[derive(Debug, Default)]
pub struct ImpliedTypes {
    /// From casts such as `$1::text[]`.
    pub types: BTreeMap<usize, u32>,
    /// Parameters in `x = any($1)` and `x like any($1)`: arrays of the type they are compared with.
    pub lists: BTreeSet<usize>,
}

impl ImpliedTypes {
    /// Records the type of a parameter where the statement implies it.
    pub fn learn(&mut self, expr: &mut Expr) {
        match expr {
            Expr::Cast { expr: inner, data_type, .. } => {
                if let (Some(at), Some(of)) =
                    (place(inner), types::named(&data_type.to_string().to_lowercase()))
                {
                    self.types.insert(at, of.oid);
                    **inner = null();
                }
            }
            Expr::Like { any, pattern, .. } | Expr::ILike { any, pattern, .. } if *any => {
                if let Expr::Nested(list) = &**pattern
                    && let Some(at) = place(list)
                {
                    self.lists.insert(at);
                    *any = false;
                }
            }
            Expr::AnyOp { left, compare_op, right, .. }
            | Expr::AllOp { left, compare_op, right } => {
                if let Some(at) = place(right) {
                    self.lists.insert(at);
                    *expr = Expr::BinaryOp {
                        left: left.clone(),
                        op: compare_op.clone(),
                        right: right.clone(),
                    };
                }
            }
            _ => {}
        }
    }
}
