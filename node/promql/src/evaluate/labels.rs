//! `label_replace` and `label_join`.

use super::Series;
use crate::Failure;
use crate::expression::Relabel;
use crate::limits::{PROMQL_LABEL_BYTES_MAX, PROMQL_LABELS_BYTES_MAX};

/// Applies `label_replace` or `label_join` to each series. `bytes_left` is the remaining byte
/// budget for created labels.
///
/// # Errors
/// 422: a label is too long, or there are too many.
pub fn relabel(
    relabel: &Relabel,
    mut series: Vec<Series>,
    bytes_left: &mut usize,
) -> Result<Vec<Series>, Failure> {
    for one in &mut series {
        let value = |label: &String| one.labels.get(label).map_or("", String::as_str);
        let (to, text) = match relabel {
            Relabel::Replace { to, template, from, regex } => {
                let Some(found) = regex.captures(value(from)) else { continue };
                let mut text = String::new();
                found.expand(template, &mut text);
                (to, text)
            }
            Relabel::Join { to, separator, from } => {
                (to, from.iter().map(value).collect::<Vec<_>>().join(separator.as_str()))
            }
        };
        if text.len() > PROMQL_LABEL_BYTES_MAX {
            return Err(Failure::execution(format!(
                "the label `{to}` would be longer than {PROMQL_LABEL_BYTES_MAX} bytes"
            )));
        }
        *bytes_left = bytes_left.checked_sub(to.len() + text.len()).ok_or_else(|| {
            let detail = format!(
                "label_replace and label_join would create labels of more than \
                 {PROMQL_LABELS_BYTES_MAX} bytes in total; aggregate the series first with sum by \
                 (...)"
            );
            Failure::execution(detail)
        })?;
        if text.is_empty() {
            one.labels.remove(to);
        } else {
            one.labels.insert(to.clone(), text);
        }
    }
    Ok(series)
}
