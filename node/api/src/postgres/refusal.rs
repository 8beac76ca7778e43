//! Errors and warnings: SQLSTATE for programs, message and hint for people, and the position in the
//! statement.

use bytes::BytesMut;
use pgwire::messages::response::{ErrorResponse, NoticeResponse};
use tallymesh_protocol::error::{ErrorCode, Position, Problem};

use super::send;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// SQLSTATE.
    pub code: &'static str,
    message: String,
    hint: Option<String>,
    /// The function of PostgreSQL that raises this error, where drivers recognise it by that.
    routine: Option<&'static str>,
    place: Option<Position>,
    /// `place` as a character offset in the client's text, from 1.
    at: Option<usize>,
    /// Whether the connection is closed after this error.
    is_last: bool,
}

pub const PROTOCOL: &str = "08P01";
pub const NOT_SUPPORTED: &str = "0A000";
pub const WRONG_VALUE: &str = "22023";
pub const FAILED_TRANSACTION: &str = "25P02";
pub const NO_STATEMENT: &str = "26000";
pub const INVALID_AUTHORIZATION: &str = "28000";
pub const WRONG_PASSWORD: &str = "28P01";
pub const NO_CURSOR: &str = "34000";
pub const NO_SETTING: &str = "42704";
pub const DUPLICATE_STATEMENT: &str = "42P05";
pub const TOO_MUCH: &str = "54000";
pub const CANCELLED: &str = "57014";
pub const SHUTTING_DOWN: &str = "57P01";

/// Maps the beginning of a problem's detail to an SQLSTATE.
const KINDS: [(&str, &str); 7] = [
    ("expected: ", "42601"),
    ("there is no table", "42P01"),
    ("there is no column", "42703"),
    ("there is no function", "42883"),
    ("SQL only reads here", "25006"),
    ("several tables have a column", "42702"),
    ("the value of $", "22P02"),
];

impl Refusal {
    pub fn new(code: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { code, message, hint: None, routine: None, place: None, at: None, is_last: false }
    }

    pub fn routine(self, routine: &'static str) -> Self {
        Self { routine: Some(routine), ..self }
    }

    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    pub fn last(self) -> Self {
        Self { is_last: true, ..self }
    }

    pub fn cancelled() -> Self {
        Self::new(CANCELLED, "canceling statement due to user request")
    }

    /// Converts the error's position to a character offset in `sql`, the failed statement.
    pub fn within(self, sql: &str) -> Self {
        Self { at: self.place.and_then(|place| characters(sql, place)), ..self }
    }

    /// Shifts the position by the length of `text`, which precedes the statement.
    pub fn behind(self, text: &str) -> Self {
        Self { at: self.at.map(|at| at + text.chars().count()), ..self }
    }

    pub fn write(&self, out: &mut BytesMut) {
        let severity = if self.is_last { "FATAL" } else { "ERROR" }.to_owned();
        let mut fields = vec![
            (b'S', severity.clone()),
            (b'V', severity),
            (b'C', self.code.to_owned()),
            (b'M', self.message.clone()),
        ];
        fields.extend(self.hint.clone().map(|hint| (b'H', hint)));
        fields.extend(self.routine.map(|routine| (b'R', routine.to_owned())));
        fields.extend(self.at.map(|at| (b'P', at.to_string())));
        for (_, text) in &mut fields {
            text.retain(|c| c != '\0');
        }
        send(&ErrorResponse::new(fields), out);
    }
}

/// Writes a warning, after which the statement goes on.
pub fn warn(message: &str, out: &mut BytesMut) {
    let fields = [(b'S', "WARNING"), (b'V', "WARNING"), (b'C', "01000"), (b'M', message)];
    send(&NoticeResponse::new(fields.map(|(key, text)| (key, text.replace('\0', ""))).into()), out);
}

fn characters(sql: &str, place: Position) -> Option<usize> {
    let before = sql.split_inclusive('\n').take((place.line as usize).checked_sub(1)?);
    Some(before.map(|line| line.chars().count()).sum::<usize>() + place.column as usize)
}

impl From<Problem> for Refusal {
    fn from(problem: Problem) -> Self {
        let kind = KINDS
            .iter()
            .find(|(begin, _)| problem.detail.starts_with(begin))
            .map(|(_, code)| *code);
        let code = match problem.code {
            ErrorCode::Unauthorized => INVALID_AUTHORIZATION,
            ErrorCode::Forbidden => "42501",
            ErrorCode::QueryTimeout | ErrorCode::QueryCancelled => CANCELLED,
            ErrorCode::Overloaded | ErrorCode::RateLimited => "53300",
            ErrorCode::ShuttingDown => SHUTTING_DOWN,
            ErrorCode::ShardUnavailable => "57P03",
            ErrorCode::TooManyCells | ErrorCode::BadRange => TOO_MUCH,
            ErrorCode::Internal => "XX000",
            _ => kind.unwrap_or(if problem.position.is_some() { "42601" } else { "42000" }),
        };
        let hint = problem
            .retry_after_ms
            .map(|after| format!("Try again in {} s.", after.div_ceil(1_000)));
        Self { hint, place: problem.position, ..Self::new(code, problem.detail) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_told_by_a_code_and_people_where() {
        let problem = Problem::new(ErrorCode::BadParameter, "there is no column pge")
            .at(Some(Position { line: 2, column: 3 }));
        let refusal = Refusal::from(problem).hint("Try page.");
        assert_eq!(refusal.code, "42703");
        let mut out = BytesMut::new();
        refusal.within("séléct\n  pge").behind("begin; ").write(&mut out);
        let text = String::from_utf8_lossy(&out).replace('\0', "|");
        assert!(text.contains("|C42703|Mthere is no column pge|HTry page.|P17|"), "{text}");
    }
}
