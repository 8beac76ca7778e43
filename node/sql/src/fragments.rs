//! Lets other nodes aggregate their own files, so that they send only the partial states of the
//! aggregates instead of the files. The part of a plan that runs on another node is a *fragment*.
//!
//! ```text
//! Final <- Partial <- Filter <- all files
//!
//! Final <- Union <- Partial <- Filter <- this node's files
//!                <- another node: Partial <- Filter <- its files     a fragment
//! ```
//!
//! No plan is serialised. The other node plans the same statement, and picks the same partial
//! aggregate ([`Pick`]). If a fragment fails for any reason, the statement runs again without
//! fragments, and reads the files over the network.

mod transfer;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use datafusion::DATAFUSION_VERSION;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult, TreeNode, TreeNodeRecursion};
use datafusion::common::{Result, internal_err, plan_err};
use datafusion::execution::TaskContext;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::scalar_subquery::ScalarSubqueryExpr;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::limit::{GlobalLimitExec, LocalLimitExec};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::union::UnionExec;
use datafusion::physical_plan::{ExecutionPlan, SendableRecordBatchStream, displayable};
use tallymesh_protocol::sql::{Delegate, Fragment};

use crate::node::Node;
use crate::plan::leaf::{Leaf, Source, leaf};
use crate::plan::scans::Scans;
use transfer::Remote;
pub use transfer::encode;

/// Format version of the partial states of our own aggregate functions. Nodes with different
/// versions do not run fragments for each other.
const STATES_VERSION: u32 = 1;

type Plan = Arc<dyn ExecutionPlan>;

/// A placeholder for a scan, until it is known whether an aggregate is above it.
#[derive(Debug)]
pub struct Scattered {
    pub table: String,
    /// The plan that reads all files.
    pub whole: Plan,
    /// The plan that reads only this node's files.
    pub local: Plan,
    /// Names of the other files, by the member that has them.
    pub remote: BTreeMap<u64, Vec<String>>,
    pub node: Node,
    pub number: u64,
    /// The value of `now()`, UTC nanoseconds.
    pub now_ns: i64,
    pub scans: Arc<Scans>,
}

impl fmt::Display for Scattered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Read {}", self.table)
    }
}

impl Source for Scattered {
    fn rows(
        &self,
        _: SchemaRef,
        _: usize,
        _: Arc<TaskContext>,
    ) -> Result<SendableRecordBatchStream> {
        internal_err!("the scan of {} was not resolved", self.table)
    }
}

fn as_scattered(step: &Plan) -> Option<&Scattered> {
    step.downcast_ref::<Leaf<Scattered>>().map(|leaf| &leaf.source)
}

fn as_partial(step: &Plan) -> Option<&AggregateExec> {
    step.downcast_ref::<AggregateExec>().filter(|found| *found.mode() == AggregateMode::Partial)
}

/// Whether a step uses the result of a subquery, which only this node has.
fn has_subquery(step: &Plan) -> bool {
    let is_subquery =
        |expr: &Arc<dyn PhysicalExpr>| Ok(expr.downcast_ref::<ScalarSubqueryExpr>().is_some());
    let stopped = step.apply_expressions(&mut |expr| match expr.exists(is_subquery)? {
        true => Ok(TreeNodeRecursion::Stop),
        false => Ok(TreeNodeRecursion::Continue),
    });
    !matches!(stopped, Ok(TreeNodeRecursion::Continue))
}

/// The scan below a partial aggregate, if every step between them looks at one row at a time.
fn scan_below(partial: &Plan) -> Option<&Scattered> {
    let aggregate = as_partial(partial)?;
    // The states of ordered aggregates depend on what the optimiser knows about their input.
    if aggregate.aggr_expr().iter().any(|one| !one.order_bys().is_empty()) || has_subquery(partial)
    {
        return None;
    }
    let mut step = aggregate.input();
    while (step.is::<FilterExec>() || step.is::<ProjectionExec>())
        && step.fetch().is_none()
        && !has_subquery(step)
    {
        step = step.children().pop()?;
    }
    as_scattered(step)
}

/// Whether a step is the limit in a query such as `select distinct … limit 100`. A single node
/// stops reading when it has enough values, while fragments would read everything.
fn ends_distinct_early(step: &Plan) -> bool {
    let is_distinct = |input: &&Plan| {
        input.downcast_ref::<AggregateExec>().is_some_and(|found| found.aggr_expr().is_empty())
    };
    (step.is::<LocalLimitExec>() || step.is::<GlobalLimitExec>())
        && step.children().iter().any(is_distinct)
}

/// Replaces each scan placeholder in a plan with the plan that `choose` picks for it.
fn resolve(plan: Plan, choose: fn(&Scattered) -> &Plan) -> Result<Plan> {
    plan.transform_up(|step| match as_scattered(&step) {
        Some(scan) => Ok(Transformed::yes(choose(scan).clone())),
        None => Ok(Transformed::no(step)),
    })
    .data()
}

/// Describes a partial aggregate. The text is equal on two nodes only if they compute the same
/// states.
fn describe(partial: &Plan) -> String {
    let steps = displayable(partial.as_ref()).set_show_schema(true).indent(true);
    format!("DataFusion {DATAFUSION_VERSION}, states {STATES_VERSION}\n{steps}")
}

/// The optimiser rule that hands fragments to other nodes. It must run before all other rules,
/// because those may change a plan differently on each node.
#[derive(Debug)]
pub struct Split;

impl PhysicalOptimizerRule for Split {
    fn optimize(&self, plan: Plan, _: &ConfigOptions) -> Result<Plan> {
        let (mut partials, mut stays) = (0, None);
        let split = plan.transform_down(|step| {
            let index = partials;
            partials += usize::from(as_partial(&step).is_some());
            if ends_distinct_early(&step) {
                stays = Some(index);
            }
            let is_split = |scan: &&Scattered| !scan.remote.is_empty() && stays != Some(index);
            let Some(scan) = scan_below(&step).filter(is_split) else {
                return Ok(Transformed::no(step));
            };
            let remote = |(member, files): (&u64, &Vec<String>)| {
                let fragment = Fragment {
                    index,
                    plan: describe(&step),
                    now_ns: scan.now_ns,
                    table: scan.table.clone(),
                    files: files.clone(),
                };
                let request = Delegate { number: scan.number, member: *member, fragment };
                let remote = Remote { node: scan.node.clone(), request, scans: scan.scans.clone() };
                leaf(remote, step.schema())
            };
            // The other nodes come first, so that they begin before this one is busy.
            let mut parts: Vec<Plan> = scan.remote.iter().map(remote).collect();
            parts.push(resolve(step.clone(), |scan| &scan.local)?);
            Ok(Transformed::new(UnionExec::try_new(parts)?, true, TreeNodeRecursion::Jump))
        });
        resolve(split.data()?, |scan| &scan.whole)
    }

    fn name(&self) -> &'static str {
        "split_into_fragments"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

/// The rule that reduces a plan to the fragment that another node asked for. It replaces [`Split`].
#[derive(Debug)]
pub struct Pick(pub Fragment);

impl PhysicalOptimizerRule for Pick {
    fn optimize(&self, plan: Plan, _: &ConfigOptions) -> Result<Plan> {
        let mut partials = Vec::new();
        plan.apply(|step| {
            partials.extend(as_partial(step).map(|_| step.clone()));
            Ok(TreeNodeRecursion::Continue)
        })?;
        match partials.into_iter().nth(self.0.index) {
            Some(partial) if describe(&partial) == self.0.plan => {
                resolve(partial, |scan| &scan.whole)
            }
            _ => plan_err!("this node has another plan for the statement"),
        }
    }

    fn name(&self) -> &'static str {
        "pick_fragment"
    }

    fn schema_check(&self) -> bool {
        false
    }
}
