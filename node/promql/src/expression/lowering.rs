//! Converts the parser's syntax tree to a [`Plan`].

use std::collections::{BTreeMap, BTreeSet};

use promql_parser::parser::token::{self, T_LAND, T_LOR, T_LUNLESS, TokenType};
use promql_parser::parser::{
    AggregateExpr, BinModifier, BinaryExpr, Call, Expr, LabelModifier, MatrixSelector,
    SubqueryExpr, VectorMatchCardinality,
};
use regex::RegexBuilder;
use tallymesh_protocol::time::MINUTE_MS;

use super::functions::{CHANGE_FUNCTIONS, DEFAULT_TO_NOW, FUNCTIONS, OVER_TIME};
use super::grouping::{Aggregation, Labels};
use super::leaf::{self, Leaf};
use super::tree::{
    Arithmetic, Comparison, Function, Many, Matching, Node, Operator, OverTime, Plan, Relabel,
    Root, SetOperation, Span,
};
use super::{excerpt, unsupported, without_parens};
use crate::limits::{
    PROMQL_DEPTH_MAX, PROMQL_REGEX_BYTES_MAX, PROMQL_RELABELS_MAX, PROMQL_SELECTORS_MAX,
    PROMQL_TEMPLATE_BYTES_MAX,
};
use crate::{Failure, Notes};

pub struct Lowering {
    leaves: Vec<Leaf>,
    notes: Notes,
    relabels: usize,
    depth: usize,
    /// Length of a window: a minute, except in tests.
    window_ms: i64,
}

impl Lowering {
    pub fn new(window_ms: i64) -> Self {
        Self { leaves: Vec::new(), notes: Notes::default(), relabels: 0, depth: 0, window_ms }
    }

    pub fn plan(self, root: Root) -> Plan {
        Plan { root, leaves: self.leaves, notes: self.notes }
    }

    pub fn node(&mut self, mut expr: &Expr) -> Result<Node, Failure> {
        let mut signs = 0;
        loop {
            match expr {
                Expr::Paren(inner) => expr = &inner.expr,
                Expr::Unary(unary) => {
                    signs += 1;
                    expr = &unary.expr;
                }
                _ => break,
            }
        }
        self.depth += 1;
        if self.depth > PROMQL_DEPTH_MAX {
            return Err(Failure::bad_data(format!(
                "the expression is nested more than {PROMQL_DEPTH_MAX} levels deep"
            )));
        }
        let mut node = self.operation(expr)?;
        self.depth -= 1;
        // An even number of minus signs still drops the metric name, so it becomes two negations.
        for _ in 0..if signs == 0 { 0 } else { 2 - signs % 2 } {
            node = Node::Negate(Box::new(node));
        }
        Ok(node)
    }

    fn operation(&mut self, expr: &Expr) -> Result<Node, Failure> {
        match expr {
            Expr::NumberLiteral(number) => Ok(Node::Number(number.val)),
            Expr::VectorSelector(selector) => self.leaf(Leaf::of_selector(selector)?),
            Expr::Call(call) => self.call(call),
            Expr::Aggregate(aggregate) => self.aggregate(aggregate),
            Expr::Binary(binary) => self.binary(binary),
            Expr::Paren(_) | Expr::Unary(_) => self.node(expr),
            Expr::MatrixSelector(_) | Expr::Subquery(_) => Err(unsupported(
                "a range vector here",
                expr,
                "; apply rate, increase or an ..._over_time function",
            )),
            Expr::StringLiteral(_) => Err(unsupported("a string here", expr, "")),
            Expr::Extension(_) => Err(unsupported("an extension", &"", "")),
        }
    }

    fn leaf(&mut self, leaf: Leaf) -> Result<Node, Failure> {
        if self.leaves.len() == PROMQL_SELECTORS_MAX {
            return Err(Failure::bad_data(format!(
                "the expression has more than {PROMQL_SELECTORS_MAX} selectors"
            )));
        }
        self.notes.infos.extend(leaf.rounding());
        self.leaves.push(leaf);
        Ok(Node::Leaf(self.leaves.len() - 1))
    }

    /// Plans a range vector: one value for each window of the range.
    pub fn windows(&mut self, matrix: &MatrixSelector) -> Result<(Node, Span), Failure> {
        let mut leaf = Leaf::of_range(matrix)?;
        self.notes.infos.extend(leaf.rounding());
        let range_ms = leaf.range_ms.take().unwrap_or(self.window_ms);
        // The offset belongs to the range, not to each window.
        let offset_ms = std::mem::take(&mut leaf.offset_ms);
        let windows = range_ms / self.window_ms + i64::from(range_ms % self.window_ms != 0);
        Ok((
            self.leaf(leaf)?,
            Span { range_ms: windows * self.window_ms, step_ms: self.window_ms, offset_ms },
        ))
    }

    pub fn subquery(&mut self, subquery: &SubqueryExpr) -> Result<(Node, Span), Failure> {
        if subquery.at.is_some() {
            return Err(unsupported("the `@` modifier", subquery, ""));
        }
        let text = excerpt(subquery);
        let bounded = |length: std::time::Duration| {
            leaf::bounded(length.as_millis(), &text).map(|ms| ms.max(1))
        };
        let span = Span {
            range_ms: bounded(subquery.range)?,
            step_ms: subquery.step.map_or(Ok(MINUTE_MS), bounded)?,
            offset_ms: leaf::offset(subquery.offset.as_ref(), &text)?,
        };
        Ok((self.node(&subquery.expr)?, span))
    }

    fn call(&mut self, call: &Call) -> Result<Node, Failure> {
        if let Some(leaf) = Leaf::of_call(call, self.window_ms)? {
            return self.leaf(leaf);
        }
        let name = call.func.name;
        match name {
            "pi" => return Ok(Node::Number(std::f64::consts::PI)),
            "absent" | "absent_over_time" => return self.absent(call),
            "label_replace" | "label_join" => return self.relabel(call),
            _ => {}
        }
        if let Some((_, function)) = OVER_TIME.iter().find(|(known, _)| *known == name) {
            return self.over_time(call, *function);
        }
        let Some((_, function)) = FUNCTIONS.iter().find(|(known, _)| *known == name) else {
            let instead = if name.starts_with("histogram") {
                ": there are no histogram buckets; use `quantile_over_time(0.95, m[5m])`, grouped \
                 with `m{__by__=\"label\"}`"
            } else {
                ""
            };
            return Err(unsupported(&format!("the function `{name}`"), call, instead));
        };
        let mut arguments: Vec<Node> =
            call.args.args.iter().map(|a| self.node(a)).collect::<Result<_, _>>()?;
        if arguments.is_empty() && DEFAULT_TO_NOW.contains(&name) {
            let now = Node::Call { function: Function::Time, arguments: Vec::new() };
            arguments.push(Node::Call { function: Function::Vector, arguments: vec![now] });
        }
        let function = match (function, &*arguments) {
            (Function::Timestamp { .. }, [Node::Leaf(at)]) => Function::Timestamp {
                offset_ms: self.leaves[*at].offset_ms,
                window_ms: self.window_ms,
            },
            (function, _) => *function,
        };
        Ok(Node::Call { function, arguments })
    }

    fn over_time(&mut self, call: &Call, function: OverTime) -> Result<Node, Failure> {
        let name = call.func.name;
        let (mut parameters, mut of) = (Vec::new(), None);
        for argument in &call.args.args {
            match without_parens(argument) {
                Expr::Subquery(subquery) => of = Some(self.subquery(subquery)?),
                Expr::MatrixSelector(matrix) if CHANGE_FUNCTIONS.contains(&name) => {
                    of = Some(self.windows(matrix)?)
                }
                Expr::MatrixSelector(_) => {
                    let instead = format!(
                        ": the spread of values is not stored; `{name}(m[1h:1m])` applies it to \
                         the number of events per minute"
                    );
                    return Err(unsupported(
                        &format!("`{name}` of the events' values"),
                        call,
                        &instead,
                    ));
                }
                other => parameters.push(self.node(other)?),
            }
        }
        let (of, span) = of.ok_or_else(|| {
            unsupported(
                &format!("`{name}` of anything but a range"),
                call,
                "; use a range such as `m[5m]`",
            )
        })?;
        Ok(Node::OverTime { function, parameters, span, of: Box::new(of) })
    }

    fn absent(&mut self, call: &Call) -> Result<Node, Failure> {
        let argument = call
            .args
            .args
            .first()
            .map(|a| without_parens(a))
            .ok_or_else(|| unsupported("`absent` without an argument", call, ""))?;
        if let Expr::Subquery(subquery) = argument {
            let (of, span) = self.subquery(subquery)?;
            let of = Node::OverTime {
                function: OverTime::Present,
                parameters: Vec::new(),
                span,
                of: Box::new(of),
            };
            return Ok(Node::Absent {
                labels: BTreeMap::new(),
                offset_ms: span.offset_ms,
                of: Box::new(of),
            });
        }
        let Some(leaf) = self.source_leaf(argument)? else {
            return Ok(Node::Absent {
                labels: BTreeMap::new(),
                offset_ms: 0,
                of: Box::new(self.node(argument)?),
            });
        };
        let is_selector = matches!(argument, Expr::VectorSelector(_) | Expr::MatrixSelector(_));
        let labels = if is_selector { leaf.exact_labels() } else { BTreeMap::new() };
        let offset_ms = leaf.offset_ms;
        Ok(Node::Absent { labels, offset_ms, of: Box::new(self.leaf(leaf.any_event())?) })
    }

    /// Returns the selector that determines whether the expression has any value.
    fn source_leaf(&self, expr: &Expr) -> Result<Option<Leaf>, Failure> {
        match without_parens(expr) {
            Expr::VectorSelector(selector) => Leaf::of_selector(selector).map(Some),
            Expr::MatrixSelector(matrix) => Leaf::of_range(matrix).map(Some),
            Expr::Call(call) => Leaf::of_call(call, self.window_ms),
            Expr::Aggregate(aggregate) if aggregate.param.is_none() => {
                self.source_leaf(&aggregate.expr)
            }
            _ => Ok(None),
        }
    }

    fn relabel(&mut self, call: &Call) -> Result<Node, Failure> {
        self.relabels += 1;
        if self.relabels > PROMQL_RELABELS_MAX {
            return Err(Failure::bad_data(format!(
                "the expression has more than {PROMQL_RELABELS_MAX} calls of label_replace and \
                 label_join"
            )));
        }
        let [of, texts @ ..] = &*call.args.args else {
            return Err(unsupported("a call without arguments", call, ""));
        };
        let texts = texts.iter().map(|argument| match without_parens(argument) {
            Expr::StringLiteral(text) => Ok(text.val.clone()),
            other => Err(unsupported("anything but a string here", other, "")),
        });
        let texts: Vec<String> = texts.collect::<Result<_, _>>()?;
        let relabel = match (call.func.name, &*texts) {
            ("label_replace", [to, template, from, regex]) => {
                if template.len() > PROMQL_TEMPLATE_BYTES_MAX {
                    let detail = format!(
                        "the replacement is longer than {PROMQL_TEMPLATE_BYTES_MAX} bytes in `{}`",
                        excerpt(call)
                    );
                    return Err(Failure::bad_data(detail));
                }
                let compiled = RegexBuilder::new(&format!("^(?:{regex})$"))
                    .dot_matches_new_line(true)
                    .size_limit(PROMQL_REGEX_BYTES_MAX)
                    .build();
                let regex = compiled.map_err(|_| {
                    Failure::bad_data(format!(
                        "invalid or too large regular expression `{regex}` in `{}`",
                        excerpt(call)
                    ))
                })?;
                Relabel::Replace {
                    to: to.clone(),
                    template: template.clone(),
                    from: from.clone(),
                    regex,
                }
            }
            ("label_join", [to, separator, from @ ..]) => {
                Relabel::Join { to: to.clone(), separator: separator.clone(), from: from.to_vec() }
            }
            _ => return Err(unsupported("a call with missing arguments", call, "")),
        };
        let (Relabel::Replace { to, .. } | Relabel::Join { to, .. }) = &relabel;
        check_label_name(to, call)?;
        Ok(Node::Relabel { relabel, of: Box::new(self.node(of)?) })
    }

    fn aggregate(&mut self, aggregate: &AggregateExpr) -> Result<Node, Failure> {
        let names = |labels: &promql_parser::label::Labels| labels.labels.iter().cloned().collect();
        let by = match &aggregate.modifier {
            None => Labels::Only(BTreeSet::new()),
            Some(LabelModifier::Include(labels)) => Labels::Only(names(labels)),
            Some(LabelModifier::Exclude(labels)) => Labels::AllBut(names(labels)),
        };
        let operation = match aggregate.op.id() {
            token::T_SUM => Aggregation::Sum,
            token::T_AVG => Aggregation::Avg,
            token::T_MIN => Aggregation::Min,
            token::T_MAX => Aggregation::Max,
            token::T_COUNT => Aggregation::Count,
            token::T_GROUP => Aggregation::Group,
            token::T_STDDEV => Aggregation::StdDev,
            token::T_STDVAR => Aggregation::StdVar,
            token::T_QUANTILE => Aggregation::Quantile,
            token::T_TOPK => Aggregation::TopK,
            token::T_BOTTOMK => Aggregation::BottomK,
            token::T_COUNT_VALUES => {
                let label = match aggregate.param.as_ref().map(|label| without_parens(label)) {
                    Some(Expr::StringLiteral(label)) => label.val.clone(),
                    _ => {
                        return Err(unsupported(
                            "`count_values` without the name of a label",
                            aggregate,
                            "",
                        ));
                    }
                };
                check_label_name(&label, aggregate)?;
                return Ok(Node::CountValues {
                    label,
                    by,
                    of: Box::new(self.node(&aggregate.expr)?),
                });
            }
            _ => {
                return Err(unsupported(
                    &format!("the aggregation `{}`", aggregate.op),
                    aggregate,
                    "",
                ));
            }
        };
        let k = aggregate.param.as_ref().map(|k| self.node(k).map(Box::new)).transpose()?;
        let of = self.node(&aggregate.expr)?;
        if let Node::Leaf(at) = of {
            self.leaves[at]
                .push_down(operation, &by)
                .map_err(|why| Failure::execution(format!("{why} in `{}`", excerpt(aggregate))))?;
        }
        Ok(Node::Aggregate { operation, k, by, of: Box::new(of) })
    }

    fn binary(&mut self, binary: &BinaryExpr) -> Result<Node, Failure> {
        let operator = operator(binary.op, binary.return_bool())
            .ok_or_else(|| unsupported(&format!("the operator `{}`", binary.op), binary, ""))?;
        let mut matching = Matching { on: Labels::AllBut(BTreeSet::new()), many: None };
        if let Some(BinModifier { card, matching: on, fill_values, .. }) = &binary.modifier {
            let names =
                |labels: &promql_parser::label::Labels| labels.labels.iter().cloned().collect();
            matching.many = match card {
                VectorMatchCardinality::OneToOne | VectorMatchCardinality::ManyToMany => None,
                VectorMatchCardinality::ManyToOne(copied) => {
                    Some(Many { is_left: true, copied: names(copied) })
                }
                VectorMatchCardinality::OneToMany(copied) => {
                    Some(Many { is_left: false, copied: names(copied) })
                }
            };
            if fill_values.lhs.is_some() || fill_values.rhs.is_some() {
                return Err(unsupported("fill", binary, ""));
            }
            match on {
                None => {}
                Some(LabelModifier::Include(labels)) => matching.on = Labels::Only(names(labels)),
                Some(LabelModifier::Exclude(labels)) => matching.on = Labels::AllBut(names(labels)),
            }
        }
        let (left, right) = (self.node(&binary.lhs)?, self.node(&binary.rhs)?);
        Ok(Node::Binary { operator, matching, left: Box::new(left), right: Box::new(right) })
    }
}

fn check_label_name(name: &str, part: &impl std::fmt::Display) -> Result<(), Failure> {
    let has_valid_start = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if has_valid_start && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        return Ok(());
    }
    Err(Failure::bad_data(format!(
        "`{}` is not a valid label name in `{}`: use letters, digits and _",
        excerpt(&name),
        excerpt(part)
    )))
}

fn operator(op: TokenType, with_bool: bool) -> Option<Operator> {
    let compare = |comparison| Some(Operator::Comparison(comparison, with_bool));
    let compute = |arithmetic| Some(Operator::Arithmetic(arithmetic));
    match op.id() {
        token::T_ADD => compute(Arithmetic::Add),
        token::T_SUB => compute(Arithmetic::Sub),
        token::T_MUL => compute(Arithmetic::Mul),
        token::T_DIV => compute(Arithmetic::Div),
        token::T_MOD => compute(Arithmetic::Mod),
        token::T_POW => compute(Arithmetic::Pow),
        token::T_ATAN2 => compute(Arithmetic::Atan2),
        token::T_EQLC => compare(Comparison::Equal),
        token::T_NEQ => compare(Comparison::NotEqual),
        token::T_GTR => compare(Comparison::Greater),
        token::T_LSS => compare(Comparison::Less),
        token::T_GTE => compare(Comparison::GreaterOrEqual),
        token::T_LTE => compare(Comparison::LessOrEqual),
        T_LAND => Some(Operator::Set(SetOperation::And)),
        T_LOR => Some(Operator::Set(SetOperation::Or)),
        T_LUNLESS => Some(Operator::Set(SetOperation::Unless)),
        _ => None,
    }
}
