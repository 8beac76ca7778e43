//! Formulas over several metrics: `signup_completed / signup_started`,
//! `sum(purchase) / users(page_view) * 100`.
//!
//! A metric name stands for its number of events. `users(m)`, `sum(m, properties.amount)` and the
//! other aggregates select another value, `m{country:DE}` only some of its events. Names with
//! characters other than letters, digits, `_` and `.` are put in quotation marks. `*` in place of a
//! metric means all events.

mod read;

use std::fmt;

use super::Aggregate;
use crate::aggregate::interval::Interval;
use crate::filter::Filter;

/// Default name of a formula's value.
pub const VALUE: &str = "value";

#[derive(Clone, Debug, PartialEq)]
pub struct Formula {
    /// The formula as it was written.
    pub text: String,
    pub(crate) expression: Expression,
    /// The operands without duplicates, in the order of their first use. At least one.
    pub operands: Vec<Operand>,
    /// The queries for these operands. Operands that aggregate the same events share a query.
    pub(crate) parts: Vec<Part>,
    /// The index of the query for each operand.
    pub(crate) places: Vec<usize>,
    /// Name of the value in answers.
    pub name: String,
    /// Unit of the value. For `%` the value is multiplied by a hundred.
    pub unit: Option<String>,
}

/// An aggregate of one metric.
#[derive(Clone, Debug, PartialEq)]
pub struct Operand {
    pub metric: String,
    pub aggregate: Aggregate,
    /// The event field for the aggregate, if it is not the default one.
    pub field: Option<String>,
    pub filters: Vec<Filter>,
}

/// A query for several operands that aggregate the same events.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Part {
    pub metric: String,
    pub filters: Vec<Filter>,
    pub aggregates: Vec<Aggregate>,
    pub value: Option<String>,
    pub users_of: Option<String>,
}

impl Part {
    pub(crate) fn of(operand: &Operand) -> Self {
        let Operand { metric, aggregate, field, filters } = operand.clone();
        let (value, users_of) = if aggregate.is_of_users() { (None, field) } else { (field, None) };
        Self { metric, filters, aggregates: vec![aggregate], value, users_of }
    }

    /// Adds an operand if this query can answer it too, and returns whether it was added.
    fn takes(&mut self, operand: &Operand) -> bool {
        let other = Self::of(operand);
        let is_same = self.metric == other.metric && self.filters == other.filters;
        let has = |of: fn(&Aggregate) -> bool| self.aggregates.iter().any(of);
        let may_value = !has(Aggregate::is_of_values)
            || !operand.aggregate.is_of_values()
            || self.value == other.value;
        let may_users = !has(Aggregate::is_of_users)
            || !operand.aggregate.is_of_users()
            || self.users_of == other.users_of;
        let is_of_people = has(|aggregate| *aggregate == Aggregate::People)
            || operand.aggregate == Aggregate::People;
        if !is_same || !may_value || !may_users || is_of_people {
            return false;
        }
        (self.value, self.users_of) =
            (self.value.take().or(other.value), self.users_of.take().or(other.users_of));
        self.aggregates.extend(other.aggregates);
        true
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Expression {
    Number(f64),
    /// Index of an operand.
    Operand(usize),
    Negative(Box<Expression>),
    Of(Box<Expression>, Operator, Box<Expression>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Plus,
    Minus,
    Times,
    By,
}

/// A number with its possible error.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Figure {
    pub value: f64,
    pub error: f64,
}

impl Expression {
    /// Computes the value. `None` if an operand is unknown or there is a division by zero.
    pub(crate) fn evaluate(&self, operand: &dyn Fn(usize) -> Option<Figure>) -> Option<Figure> {
        let figure = match self {
            Self::Number(value) => Figure { value: *value, error: 0.0 },
            Self::Operand(at) => operand(*at)?,
            Self::Negative(of) => {
                let Figure { value, error } = of.evaluate(operand)?;
                Figure { value: -value, error }
            }
            Self::Of(left, operator, right) => {
                let (a, b) = (left.evaluate(operand)?, right.evaluate(operand)?);
                match operator {
                    Operator::Plus => Figure { value: a.value + b.value, error: a.error + b.error },
                    Operator::Minus => {
                        Figure { value: a.value - b.value, error: a.error + b.error }
                    }
                    Operator::Times => Figure {
                        value: a.value * b.value,
                        error: a.value.abs() * b.error + b.value.abs() * a.error,
                    },
                    Operator::By if b.value == 0.0 => return None,
                    Operator::By => {
                        let value = a.value / b.value;
                        Figure { value, error: (a.error + value.abs() * b.error) / b.value.abs() }
                    }
                }
            }
        };
        Some(figure).filter(|figure| figure.value.is_finite())
    }

    /// Where the true value lies. The error of a [`Figure`] only holds while it is small beside
    /// each factor and divisor.
    pub(crate) fn bounds(&self, operand: &dyn Fn(usize) -> Interval) -> Interval {
        match self {
            Self::Number(value) => Interval::exact(*value),
            Self::Operand(at) => operand(*at),
            Self::Negative(of) => Interval::exact(0.0).combine(of.bounds(operand), |a, b| a - b),
            Self::Of(left, operator, right) => {
                let (a, b) = (left.bounds(operand), right.bounds(operand));
                match operator {
                    Operator::Plus => a.combine(b, |a, b| a + b),
                    Operator::Minus => a.combine(b, |a, b| a - b),
                    Operator::Times => a.combine(b, |a, b| a * b),
                    Operator::By => a.divided_by(b),
                }
            }
        }
    }
}

impl Formula {
    /// Names of the values in an answer: first the formula, then its operands.
    pub fn labels(&self) -> Vec<String> {
        let operands =
            self.operands.iter().map(ToString::to_string).filter(|label| *label != self.name);
        std::iter::once(self.name.clone()).chain(operands).collect()
    }

    /// Whether the formula is exactly one operand divided by another.
    pub(crate) fn is_share(&self) -> bool {
        let Expression::Of(part, Operator::By, whole) = &self.expression else { return false };
        matches!((&**part, &**whole), (Expression::Operand(0), Expression::Operand(1)))
    }

    /// The name with its unit, for a column heading.
    pub fn heading(&self) -> String {
        self.unit
            .as_ref()
            .map_or_else(|| self.name.clone(), |unit| format!("{} ({unit})", self.name))
    }
}

/// Prints the operand as in a formula.
impl fmt::Display for Operand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut metric = read::written(&self.metric);
        if !self.filters.is_empty() {
            let filters: Vec<String> =
                self.filters.iter().map(|filter| filter.to_string().replace('}', "\\}")).collect();
            metric = format!("{metric}{{{}}}", filters.join(","));
        }
        match (&self.aggregate, &self.field) {
            (Aggregate::Count, _) => f.write_str(&metric),
            (aggregate, None) => write!(f, "{}({metric})", aggregate.label()),
            (aggregate, Some(field)) => {
                write!(f, "{}({metric}, {})", aggregate.label(), read::written(field))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Formula {
        Formula::parse(text, None, None).expect(text)
    }

    fn value(text: &str, operands: &[Option<f64>]) -> Option<f64> {
        let figure = |at: usize| operands[at].map(|value| Figure { value, error: 0.0 });
        read(text).expression.evaluate(&figure).map(|figure| figure.value)
    }

    #[test]
    fn formulas_are_evaluated_with_the_usual_precedence() {
        for (text, operands, expected) in [
            ("a / b", vec![Some(1.0), Some(4.0)], Some(0.25)),
            ("a / b * 100", vec![Some(1.0), Some(4.0)], Some(25.0)),
            ("a - b - c", vec![Some(10.0), Some(3.0), Some(2.0)], Some(5.0)),
            ("a-b*2", vec![Some(10.0), Some(3.0)], Some(4.0)),
            ("(a + b) / a", vec![Some(2.0), Some(4.0)], Some(3.0)),
            ("-a + 1e3", vec![Some(2.0)], Some(998.0)),
            ("a / a", vec![Some(7.0)], Some(1.0)),
            ("a / b", vec![Some(1.0), Some(0.0)], None),
            ("a / (b - b)", vec![Some(1.0), Some(3.0)], None),
            ("a + b", vec![Some(1.0), None], None),
            ("a * 1e308 * 1e308", vec![Some(9.0)], None),
            ("2 * * / 4", vec![Some(6.0)], Some(3.0)),
        ] {
            assert_eq!(value(text, &operands), expected, "{text}");
        }
    }

    #[test]
    fn operands_name_an_aggregate_and_a_metric() {
        let formula = read(
            r#"sum(purchase, properties.amount) / users("Product Viewed"{country:DE|AT,path^=/a}) + `Product Viewed` - purchase + p95(purchase)"#,
        );
        let labels: Vec<String> = formula.operands.iter().map(ToString::to_string).collect();
        let expected = [
            "sum(purchase, properties.amount)",
            r#"users("Product Viewed"{country:DE|AT,path^=/a})"#,
            r#""Product Viewed""#,
            "purchase",
            "p95(purchase)",
        ];
        assert_eq!(labels, expected);
        // The label of an operand is itself a formula for that operand.
        for (label, operand) in labels.iter().zip(&formula.operands) {
            assert_eq!(&read(label).operands, std::slice::from_ref(operand), "{label}");
        }
        assert_eq!(read("a / a").operands.len(), 1, "each is asked for once");
        let said = Formula::parse("a / b", Some("conversion"), Some("%")).expect("reads");
        assert_eq!(
            (said.labels(), said.heading()),
            (
                vec!["conversion".to_owned(), "a".to_owned(), "b".to_owned()],
                "conversion (%)".to_owned()
            )
        );
    }

    #[test]
    fn operands_over_the_same_events_share_one_query() {
        let formula = read(
            "sum(buy) / users(buy) + avg(buy, amount) - buy{country:DE} + unique(buy, account) + \
             count(buy)",
        );
        assert_eq!(formula.places, [0, 0, 1, 2, 1, 0]);
        let asked: Vec<usize> = formula.parts.iter().map(|part| part.aggregates.len()).collect();
        assert_eq!(asked, [3, 2, 1]);
        assert_eq!(
            (formula.parts[1].value.as_deref(), formula.parts[1].users_of.as_deref()),
            (Some("amount"), Some("account"))
        );
    }

    #[test]
    fn invalid_formulas_are_refused_with_the_position() {
        for (text, why) in [
            ("", "is empty"),
            ("1 + 2", "no metric"),
            ("a /", "ends"),
            ("a b", "`b`"),
            ("(a", "`)`"),
            ("a / )", "`)`"),
            ("median(a)", "not an aggregate"),
            ("sum(a", "`)`"),
            ("unique(a)", "needs a field"),
            ("a{country}", "country"),
            ("a{country:DE", "`}`"),
            ("\"a", "quotation mark"),
            ("a % b", "`% b`"),
            ("a + b + c + d + e + f + g + h + i", "at most 8"),
        ] {
            let problem = Formula::parse(text, None, None).expect_err(text);
            assert_eq!(problem.field.as_deref(), Some("formula"), "{text}");
            assert!(problem.detail.contains(why), "{text}: {}", problem.detail);
        }
        let deep = format!("{}a{}", "(".repeat(200), ")".repeat(200));
        assert!(Formula::parse(&deep, None, None).expect_err("deep").detail.contains("nested"));
        let signs = format!("{}a", "-".repeat(200));
        assert!(Formula::parse(&signs, None, None).expect_err("deep").detail.contains("nested"));
    }

    #[test]
    fn errors_of_estimates_add_up() {
        let figure = |at: usize| {
            Some([Figure { value: 100.0, error: 2.0 }, Figure { value: 50.0, error: 1.0 }][at])
        };
        let error = |text: &str| read(text).expression.evaluate(&figure).map(|figure| figure.error);
        assert_eq!(
            (error("a + b"), error("a - b"), error("a / b"), error("a * 2")),
            (Some(3.0), Some(3.0), Some(0.08), Some(4.0))
        );
    }
}
