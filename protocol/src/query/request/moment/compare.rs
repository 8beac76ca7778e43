//! The earlier range that a query is compared with.

use super::{Zone, moment};
use crate::error::{ErrorCode, Problem, nearest};
use crate::time::rfc3339;

/// The parameter `compare=`: the same query for an earlier range, by the calendar of `tz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// The range of the same length just before.
    Previous,
    Days(i64),
    Months(i64),
    /// The range of the same length that begins at this time.
    From {
        at_ms: i64,
    },
}

/// Maximum number of days or months that a comparison may go back.
const COMPARE_BACK_MAX: u64 = 9_999;

impl Compare {
    const NAMES: [(&str, Self); 5] = [
        ("previous", Self::Previous),
        ("day", Self::Days(1)),
        ("week", Self::Days(7)),
        ("month", Self::Months(1)),
        ("year", Self::Months(12)),
    ];

    pub(crate) fn parse(text: &str, zone: &Zone) -> Result<Self, Problem> {
        if let Some((_, known)) = Self::NAMES.into_iter().find(|(name, _)| *name == text) {
            return Ok(known);
        }
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let (count, unit) = text.split_at(digits);
        let unit: Option<fn(i64) -> Self> = match unit {
            "d" => Some(Self::Days),
            "w" => Some(|weeks| Self::Days(7 * weeks)),
            "mo" => Some(Self::Months),
            _ => None,
        };
        match (unit, count.parse::<u64>()) {
            (Some(unit), Ok(count)) if (1..=COMPARE_BACK_MAX).contains(&count) => {
                Ok(unit(count as i64))
            }
            (Some(_), _) => {
                Err(bad(format!("`compare={text}` must go back by 1 to {COMPARE_BACK_MAX}"))
                    .limit(COMPARE_BACK_MAX))
            }
            (None, _) if digits > 0 => Ok(Self::From { at_ms: moment("compare", text, zone)? }),
            (None, _) => {
                let names = Self::NAMES.map(|(name, _)| name);
                let detail = format!(
                    "`compare={text}` must be one of {}, a number of days (28d), or the date on \
                     which the earlier range begins",
                    names.join(", ")
                );
                Err(bad(detail).did_you_mean(nearest(text, names)))
            }
        }
    }
}

/// Prints the comparison as `Compare::parse` reads it.
impl std::fmt::Display for Compare {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some((name, _)) = Self::NAMES.iter().find(|(_, known)| known == self) {
            return f.write_str(name);
        }
        match self {
            Self::Previous => f.write_str("previous"),
            Self::Days(days) => write!(f, "{days}d"),
            Self::Months(months) => write!(f, "{months}mo"),
            Self::From { at_ms } => f.write_str(&rfc3339(*at_ms)),
        }
    }
}

fn bad(detail: String) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail).field("compare")
}
