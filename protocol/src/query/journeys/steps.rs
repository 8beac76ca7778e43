//! Parses the steps of a funnel: `page_view{page:/pricing}, signup|register`. Each step is one
//! event or several, with optional filters.

use std::fmt;

use super::bad;
use super::gather::Pattern;
use crate::definition::{DefinitionSet, FieldRef};
use crate::error::{ErrorCode, Problem};
use crate::filter::{Filter, FilterError};
use crate::limits::{FILTER_VALUES_MAX, FILTERS_MAX};
use crate::query::ad_hoc::events_behind;

/// Maximum length of a parameter that lists steps, in bytes.
const TEXT_BYTES_MAX: usize = 8 << 10;
/// Maximum number of events in one step.
const EVENTS_MAX: usize = 20;

/// A step: any of these events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub events: Vec<Said>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// An event, a defined metric, or `*`.
    pub name: String,
    pub filters: Vec<Filter>,
}

/// Prints the step in the syntax that the parser accepts.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, event) in self.events.iter().enumerate() {
            if at > 0 {
                f.write_str("|")?;
            }
            for c in event.name.chars() {
                if matches!(c, ',' | '|' | '{' | '}' | '\\' | '"') {
                    f.write_str("\\")?;
                }
                write!(f, "{c}")?;
            }
            if !event.filters.is_empty() {
                let filters: Vec<String> = event
                    .filters
                    .iter()
                    .map(|filter| filter.to_string().replace('}', "\\}"))
                    .collect();
                write!(f, "{{{}}}", filters.join(","))?;
            }
        }
        Ok(())
    }
}

impl Step {
    /// Returns the display name, without the filters.
    pub fn name(&self) -> String {
        let mut names: Vec<&str> = self.events.iter().map(|event| event.name.as_str()).collect();
        names.dedup();
        names.join(" or ")
    }

    /// Returns the display name, with the filters if there are any.
    pub(super) fn full_name(&self) -> String {
        let has_filters = self.events.iter().any(|event| !event.filters.is_empty());
        if has_filters { self.to_string() } else { self.name() }
    }

    /// The patterns that a shard searches for.
    pub fn patterns<'s>(
        &'s self,
        bit: usize,
        definitions: &'s DefinitionSet,
    ) -> impl Iterator<Item = Pattern> + use<'s> {
        self.events.iter().map(move |event| {
            let (names, own) = events_behind(&event.name, definitions);
            Pattern {
                bit: bit as u8,
                names,
                filters: own.into_iter().chain(event.filters.iter().cloned()).collect(),
            }
        })
    }
}

/// Splits a text at characters that are neither inside braces nor escaped.
fn split(text: &str, at: char) -> Vec<&str> {
    let (mut parts, mut begin, mut is_inside, mut is_escaped) = (Vec::new(), 0, false, false);
    for (place, c) in text.char_indices() {
        match c {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '{' => is_inside = true,
            '}' => is_inside = false,
            c if c == at && !is_inside => {
                parts.push(&text[begin..place]);
                begin = place + c.len_utf8();
            }
            _ => {}
        }
    }
    parts.push(&text[begin..]);
    parts
}

/// Splits a parameter into its steps.
pub(super) fn parse<'t>(field: &str, text: &'t str) -> Result<Vec<&'t str>, Problem> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(bad(field, format!("`{field}` is over {TEXT_BYTES_MAX} bytes long"))
            .limit(TEXT_BYTES_MAX as u64));
    }
    Ok(split(text, ',').into_iter().map(str::trim).collect())
}

pub(super) fn step(field: &str, text: &str) -> Result<Step, Problem> {
    let events = split(text, '|')
        .into_iter()
        .map(|event| said(field, event.trim()))
        .collect::<Result<Vec<Said>, _>>()?;
    if events.len() > EVENTS_MAX {
        return Err(bad(field, format!("a step is one of at most {EVENTS_MAX} events"))
            .limit(EVENTS_MAX as u64));
    }
    Ok(Step { events })
}

fn said(field: &str, text: &str) -> Result<Said, Problem> {
    let (mut name, mut chars) = (String::new(), text.char_indices());
    let mut inside = None;
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => name.extend(chars.next().map(|(_, c)| c)),
            '{' => {
                inside = Some(&text[at + 1..]);
                break;
            }
            c => name.push(c),
        }
    }
    let name = name.trim().to_owned();
    if name.is_empty() {
        let detail = format!(
            "`{field}` has an empty step; write events in their order: \
             `page_view,signup_started,signup_completed`"
        );
        return Err(bad(field, detail));
    }
    let Some(inside) = inside else { return Ok(Said { name, filters: Vec::new() }) };
    let inside = inside
        .trim_end()
        .strip_suffix('}')
        .ok_or_else(|| bad(field, format!("the filters of `{name}` have no `}}` after them")))?;
    let filters = split(&inside.replace("\\}", "}"), ',')
        .into_iter()
        .map(|text| filter(field, text.trim()))
        .collect::<Result<Vec<_>, _>>()?;
    if filters.len() > FILTERS_MAX {
        return Err(bad(field, format!("`{name}` has more than {FILTERS_MAX} filters"))
            .limit(FILTERS_MAX as u64));
    }
    Ok(Said { name, filters })
}

fn filter(field: &str, text: &str) -> Result<Filter, Problem> {
    let read = match Filter::parse(text) {
        Err(FilterError::NoColon) if ["<", ">", "!="].iter().any(|sign| text.contains(sign)) => {
            let detail = format!(
                "`{text}`: filters cannot compare; write `plan:pro`, `plan:pro|team`, or \
                 `!plan:free` for all other values"
            );
            return Err(bad(field, detail));
        }
        // Other tools use `=` instead of `:`.
        Err(FilterError::NoColon) if text.contains('=') => {
            Filter::parse(&text.replacen('=', ":", 1))
        }
        read => read,
    };
    let filter = read.map_err(|why| bad(field, format!("`{text}`: {why}")))?;
    if filter.values.len() > FILTER_VALUES_MAX {
        return Err(bad(
            field,
            format!("more than {FILTER_VALUES_MAX} values of `{}`", filter.dimension),
        )
        .limit(FILTER_VALUES_MAX as u64));
    }
    check_dimension(field, &filter.dimension)?;
    Ok(filter)
}

/// Refuses a dimension that is a profile property. These are joined when events are counted, and
/// are not part of the events.
pub(super) fn check_dimension(field: &str, name: &str) -> Result<(), Problem> {
    if !matches!(FieldRef::parse(name), FieldRef::Profile(_)) {
        return Ok(());
    }
    let detail = format!(
        "`{name}` is of people's profiles, and funnels are made of what events say: send it as a \
         property of the event"
    );
    Err(Problem::new(ErrorCode::UnknownDimension, detail).field(field))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_print_as_they_were_parsed() {
        let texts =
            parse("steps", r"page_view{page:/a|/b,country:DE} , Order Completed|order{plan=pro}, a\,b\|c, x{a~=^b\{1\}$}").expect("steps");
        let steps: Vec<Step> = texts.iter().map(|text| step("steps", text).expect(text)).collect();
        let names: Vec<String> = steps.iter().map(Step::name).collect();
        assert_eq!(names, ["page_view", "Order Completed or order", "a,b|c", "x"]);
        assert_eq!(
            (steps[0].events[0].filters.len(), steps[1].events[1].filters[0].to_string()),
            (2, "plan:pro".to_owned())
        );
        for read in &steps {
            assert_eq!(step("steps", &read.to_string()).as_ref(), Ok(read), "{read}");
        }
    }

    #[test]
    fn invalid_steps_are_refused_with_their_position() {
        for (text, said) in [
            ("", "empty step"),
            ("a{b:c", "no `}`"),
            ("a{b}", "no `:`"),
            ("a{value>=10}", "cannot compare"),
            ("a{page!=/}", "cannot compare"),
            ("a{user.plan:pro}", "profiles"),
            ("|", "empty step"),
        ] {
            let problem = step("steps", text).expect_err(text);
            assert!(
                problem.field.as_deref() == Some("steps") && problem.detail.contains(said),
                "{text}: {problem}"
            );
        }
    }
}
