//! Limits the size of statements. It counts tokens in a loop instead of walking the syntax tree,
//! because that is recursive: a few kilobytes of `1+1+…` would overflow the stack and crash the
//! process.

use datafusion::sql::sqlparser::dialect::PostgreSqlDialect;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Location, Token, Tokenizer};
use tallymesh_protocol::error::{ErrorCode, Position, Problem};

/// Maximum length of a statement, in bytes.
pub const STATEMENT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of operators in a statement: comparisons, sums, casts, `AND`, `OR`, joins, unions
/// and the like.
pub const OPERATORS_MAX: usize = 1_000;
/// Maximum number of places where a query or a table may begin; each becomes a part of the plan.
pub const PARTS_MAX: usize = 200;

fn at(location: Location) -> Option<Position> {
    let number = |number: u64| u32::try_from(number).ok().filter(|number| *number > 0);
    Some(Position { line: number(location.line)?, column: number(location.column)? })
}

fn refused(detail: String, limit: usize) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field("query").limit(limit as u64)
}

fn is_operator(word: Keyword) -> bool {
    use Keyword::*;
    matches!(
        word,
        AND | OR
            | NOT
            | IN
            | IS
            | LIKE
            | ILIKE
            | SIMILAR
            | BETWEEN
            | UNION
            | INTERSECT
            | EXCEPT
            | JOIN
            | CASE
            | WHEN
            | COLLATE
            | AT
            | XOR
    )
}

/// Checks that a statement is within the size limits.
///
/// # Errors
/// Fails if the statement is too long, has too many parts, or cannot be tokenised.
pub fn check(sql: &str) -> Result<(), Problem> {
    if sql.len() > STATEMENT_BYTES_MAX {
        let detail = format!(
            "the statement has {} bytes, and may have {STATEMENT_BYTES_MAX}: give long lists as a \
             parameter",
            sql.len()
        );
        return Err(refused(detail, STATEMENT_BYTES_MAX));
    }
    let dialect = PostgreSqlDialect {};
    let tokens = Tokenizer::new(&dialect, sql).tokenize_with_location();
    let tokens = tokens.map_err(|error| {
        Problem::new(
            ErrorCode::BadParameter,
            format!("the statement cannot be read: {}", error.message),
        )
        .field("query")
        .at(at(error.location))
    })?;
    let (mut operators, mut parts, mut is_in_from) = (0, 0, false);
    for token in &tokens {
        match &token.token {
            Token::Word(word) => {
                operators += usize::from(is_operator(word.keyword));
                match word.keyword {
                    Keyword::FROM => is_in_from = true,
                    Keyword::WHERE
                    | Keyword::GROUP
                    | Keyword::ORDER
                    | Keyword::HAVING
                    | Keyword::LIMIT => is_in_from = false,
                    _ => {}
                }
                parts += usize::from(matches!(
                    word.keyword,
                    Keyword::FROM | Keyword::JOIN | Keyword::SELECT | Keyword::WITH
                ));
            }
            // A comma in `FROM` is a join, too.
            Token::Comma => parts += usize::from(is_in_from),
            Token::Whitespace(_)
            | Token::Number(..)
            | Token::SingleQuotedString(_)
            | Token::DollarQuotedString(_)
            | Token::Placeholder(_)
            | Token::LParen
            | Token::RParen
            | Token::RBracket
            | Token::Period
            | Token::SemiColon
            | Token::EOF => {}
            _ => operators += 1,
        }
        if operators > OPERATORS_MAX {
            let detail = format!(
                "the statement has more than {OPERATORS_MAX} operators: `x in (…)` says as much \
                 as a row of `or`, and lists can be parameters, as in `array_has($names, event)`"
            );
            return Err(refused(detail, OPERATORS_MAX).at(at(token.span.start)));
        }
        if parts > PARTS_MAX {
            let detail =
                format!("the statement has more than {PARTS_MAX} tables and queries in it");
            return Err(refused(detail, PARTS_MAX).at(at(token.span.start)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(sql: &str) -> Option<(u64, Option<Position>)> {
        check(sql).err().map(|problem| (problem.limit.unwrap_or_default(), problem.position))
    }

    #[test]
    fn ordinary_statements_pass() {
        let long_list =
            format!("select * from events where event in ({})", vec!["'a'"; 5_000].join(","));
        for sql in [
            "select 1",
            "select count(*) from events where event = 'a' and value > 1 -- and so on",
            &long_list,
        ] {
            assert_eq!(problem(sql), None);
        }
    }

    #[test]
    fn long_rows_of_operators_are_refused_whatever_they_are() {
        let rows = [
            "1+",
            "1=1 or ",
            "not ",
            "- ",
            "1::int::",
            "a like 'x' and ",
            "select 1 union all ",
            "x[1][",
        ];
        for row in rows {
            let sql = format!("select {}1", row.repeat(3_000));
            let (limit, position) = problem(&sql).unwrap_or_else(|| panic!("{row} passes"));
            assert!(
                [OPERATORS_MAX, PARTS_MAX].contains(&(limit as usize)) && position.is_some(),
                "{row}"
            );
        }
        assert_eq!(
            problem(&format!("select * from {}events", "events, ".repeat(3_000))).map(|of| of.0),
            Some(PARTS_MAX as u64)
        );
        assert_eq!(
            problem(&" ".repeat(STATEMENT_BYTES_MAX + 1)).map(|of| of.0),
            Some(STATEMENT_BYTES_MAX as u64)
        );
    }

    #[test]
    fn what_cannot_be_read_is_shown_where_it_begins() {
        let problem = check("select\n  'a").expect_err("it does not end");
        assert_eq!(problem.position, Some(Position { line: 2, column: 3 }), "{problem:?}");
    }
}
