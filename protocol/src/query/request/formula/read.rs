//! A recursive descent parser for formulas: sums of products of operands.

use super::{Expression, Formula, Operand, Operator, Part, VALUE};
use crate::error::{ErrorCode, Problem};
use crate::filter::Filter;
use crate::limits::{FORMULA_BYTES_MAX, FORMULA_OPERANDS_MAX};
use crate::query::request::{Aggregate, split_list};

/// Maximum nesting depth of parentheses and signs.
const DEPTH_MAX: usize = 50;
/// Maximum length of a name or unit, in bytes.
const NAME_BYTES_MAX: usize = 200;

fn bad(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field("formula")
}

fn is_of_name(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '.')
}

/// Formats a name as in a formula, with quotation marks if it could be ambiguous.
pub(super) fn written(name: &str) -> String {
    let is_plain =
        name.starts_with(|c: char| c.is_alphabetic() || c == '_') && name.chars().all(is_of_name);
    if is_plain || name == "*" {
        name.to_owned()
    } else {
        format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\""))
    }
}

impl Formula {
    /// Parses a formula.
    ///
    /// # Errors
    /// 422 with the position of the error and what was expected there.
    pub fn parse(text: &str, name: Option<&str>, unit: Option<&str>) -> Result<Self, Problem> {
        if text.len() > FORMULA_BYTES_MAX {
            return Err(bad(format!("a formula has at most {FORMULA_BYTES_MAX} bytes"))
                .limit(FORMULA_BYTES_MAX as u64));
        }
        for (field, said) in [("name", name), ("unit", unit)] {
            if said.is_some_and(|said| said.len() > NAME_BYTES_MAX) {
                let detail = format!("`{field}` has at most {NAME_BYTES_MAX} bytes");
                return Err(Problem::new(ErrorCode::BadParameter, detail)
                    .field(field)
                    .limit(NAME_BYTES_MAX as u64));
            }
        }
        let mut reader = Reader { text, rest: text, operands: Vec::new(), depth: 0 };
        if reader.peek().is_none() {
            return Err(bad("the formula is empty; write `signup_completed / signup_started`"));
        }
        let expression = reader.sum()?;
        if reader.peek().is_some() {
            return Err(reader.expected("`+`, `-`, `*` or `/`"));
        }
        if reader.operands.is_empty() {
            return Err(bad(
                "there is no metric in the formula; write `signup_completed / signup_started`",
            ));
        }
        let mut parts: Vec<Part> = Vec::new();
        let place = |operand: &Operand| {
            let taken = parts.iter_mut().position(|part| part.takes(operand));
            taken.unwrap_or_else(|| {
                parts.push(Part::of(operand));
                parts.len() - 1
            })
        };
        let places = reader.operands.iter().map(place).collect();
        Ok(Self {
            text: text.to_owned(),
            expression,
            operands: reader.operands,
            parts,
            places,
            name: name.unwrap_or(VALUE).to_owned(),
            unit: unit.map(str::to_owned),
        })
    }
}

struct Reader<'t> {
    text: &'t str,
    rest: &'t str,
    operands: Vec<Operand>,
    depth: usize,
}

impl<'t> Reader<'t> {
    /// The next character after white space.
    fn peek(&mut self) -> Option<char> {
        self.rest = self.rest.trim_start();
        self.rest.chars().next()
    }

    fn take(&mut self, wanted: char) -> bool {
        let is_there = self.peek() == Some(wanted);
        if is_there {
            self.rest = &self.rest[wanted.len_utf8()..];
        }
        is_there
    }

    fn expected(&self, what: &str) -> Problem {
        let read = self.text[..self.text.len() - self.rest.len()].trim_end();
        let next: String = self.rest.chars().take(20).collect();
        let found = if next.is_empty() {
            "the formula ends".to_owned()
        } else {
            format!("there is `{next}`")
        };
        let place =
            if read.is_empty() { "at the start".to_owned() } else { format!("after `{read}`") };
        bad(format!("{found} {place}, where {what} is expected"))
    }

    fn deeper<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(bad(format!("the formula has more than {DEPTH_MAX} nested parentheses"))
                .limit(DEPTH_MAX as u64));
        }
        let outcome = read(self);
        self.depth -= 1;
        outcome
    }

    fn sum(&mut self) -> Result<Expression, Problem> {
        let mut left = self.product()?;
        loop {
            let operator = if self.take('+') {
                Operator::Plus
            } else if self.take('-') {
                Operator::Minus
            } else {
                return Ok(left);
            };
            left = Expression::Of(left.into(), operator, self.product()?.into());
        }
    }

    fn product(&mut self) -> Result<Expression, Problem> {
        let mut left = self.figure()?;
        loop {
            let operator = if self.take('*') {
                Operator::Times
            } else if self.take('/') {
                Operator::By
            } else {
                return Ok(left);
            };
            left = Expression::Of(left.into(), operator, self.figure()?.into());
        }
    }

    fn figure(&mut self) -> Result<Expression, Problem> {
        match self.peek() {
            Some('-') => {
                self.take('-');
                let of = self.deeper(Self::figure)?;
                Ok(Expression::Negative(of.into()))
            }
            Some('(') => {
                self.take('(');
                let inner = self.deeper(Self::sum)?;
                if self.take(')') { Ok(inner) } else { Err(self.expected("`)`")) }
            }
            Some(c) if c.is_ascii_digit() || c == '.' => self.number(),
            Some(c) if c.is_alphabetic() || matches!(c, '_' | '"' | '`' | '*') => self.operand(),
            _ => Err(self.expected("a metric, a number or `(`")),
        }
    }

    fn number(&mut self) -> Result<Expression, Problem> {
        let mut end = 0;
        for (at, c) in self.rest.char_indices() {
            let is_sign = matches!(c, '+' | '-') && self.rest[..at].ends_with(['e', 'E']);
            if !(c.is_ascii_digit() || matches!(c, '.' | 'e' | 'E') || is_sign) {
                break;
            }
            end = at + c.len_utf8();
        }
        let number = self.rest[..end].parse::<f64>().ok().filter(|number| number.is_finite());
        let number = number.ok_or_else(|| self.expected("a number"))?;
        self.rest = &self.rest[end..];
        Ok(Expression::Number(number))
    }

    /// Parses `metric`, `metric{filters}` or `aggregate(metric, field)`.
    fn operand(&mut self) -> Result<Expression, Problem> {
        let is_quoted = matches!(self.peek(), Some('"' | '`'));
        let name = self.name()?;
        let operand = if !is_quoted && name != "*" && self.take('(') {
            let aggregate = Aggregate::parse(&name).map_err(|problem| problem.field("formula"))?;
            let (metric, filters) = (self.name()?, self.filters()?);
            let field = if self.take(',') { Some(self.name()?) } else { None };
            if !self.take(')') {
                return Err(self.expected("`)`"));
            }
            let field = aggregate.about(field).map_err(|problem| problem.field("formula"))?;
            Operand { metric, aggregate, field, filters }
        } else {
            Operand {
                metric: name,
                aggregate: Aggregate::Count,
                field: None,
                filters: self.filters()?,
            }
        };
        let known = self.operands.iter().position(|known| *known == operand);
        let at = known.unwrap_or(self.operands.len());
        if known.is_none() {
            self.operands.push(operand);
        }
        if self.operands.len() > FORMULA_OPERANDS_MAX {
            let detail = format!("a formula has at most {FORMULA_OPERANDS_MAX} different values");
            return Err(bad(detail).limit(FORMULA_OPERANDS_MAX as u64));
        }
        Ok(Expression::Operand(at))
    }

    fn name(&mut self) -> Result<String, Problem> {
        match self.peek() {
            Some('*') => {
                self.take('*');
                Ok("*".to_owned())
            }
            Some(mark @ ('"' | '`')) => {
                self.take(mark);
                let inside = self.until(mark).ok_or_else(|| {
                    bad(format!("a name begins with {mark} and has no second quotation mark"))
                })?;
                let mut name = String::with_capacity(inside.len());
                let mut chars = inside.chars();
                while let Some(c) = chars.next() {
                    name.push(if c == '\\' { chars.next().unwrap_or(c) } else { c });
                }
                if name.is_empty() { Err(self.expected("a name")) } else { Ok(name) }
            }
            Some(c) if c.is_alphabetic() || c == '_' => {
                let end = self.rest.find(|c: char| !is_of_name(c)).unwrap_or(self.rest.len());
                let (name, rest) = self.rest.split_at(end);
                self.rest = rest;
                Ok(name.to_owned())
            }
            _ => Err(self.expected("a name")),
        }
    }

    fn filters(&mut self) -> Result<Vec<Filter>, Problem> {
        if !self.take('{') {
            return Ok(Vec::new());
        }
        let inside = self
            .until('}')
            .ok_or_else(|| bad("the filters behind `{` have no `}` after them"))?
            .replace("\\}", "}");
        let filter = |text: &str| {
            Filter::parse(text.trim()).map_err(|why| bad(format!("`{}`: {why}", text.trim())))
        };
        split_list(&inside).into_iter().map(filter).collect()
    }

    /// Reads up to an unescaped `end`, which is consumed.
    fn until(&mut self, end: char) -> Option<&'t str> {
        let mut chars = self.rest.char_indices();
        while let Some((at, c)) = chars.next() {
            if c == '\\' {
                chars.next();
            } else if c == end {
                let (inside, rest) = self.rest.split_at(at);
                self.rest = &rest[end.len_utf8()..];
                return Some(inside);
            }
        }
        None
    }
}
