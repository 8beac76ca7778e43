//! Adds a stored window to the cell of an answer.

use tallymesh_protocol::aggregate::{Accumulator, Quantiles, Wants};

use super::{WindowRef, WindowValues};

#[inline]
pub(crate) fn add_window(cell: &mut Accumulator, window: WindowRef<'_>, wants: Wants) {
    cell.count += window.count();
    if wants == Wants::default() {
        return;
    }
    let reads_values = wants.values || wants.last || wants.quantiles;
    if let Some(extra) = window.extra(reads_values) {
        cell.add_extra(extra);
    }
    if reads_values && let Some(values) = window.values() {
        cell.value_count += values.count;
        cell.sum += values.sum;
        cell.min = cell.min.min(values.min);
        cell.max = cell.max.max(values.max);
        if wants.last {
            cell.offer_last(values.last);
        }
        if wants.quantiles {
            add_bins(&mut cell.quantiles, window, &values);
        }
    }
    if wants.users {
        window.users().add_to(&mut cell.users);
    }
    if wants.sessions {
        window.sessions().add_to(&mut cell.sessions);
    }
}

#[inline]
pub(crate) fn add_bins(quantiles: &mut Quantiles, window: WindowRef<'_>, values: &WindowValues) {
    if window.weights().is_some() {
        window.bins(values, |bin, weight| quantiles.add_weight(bin, u128::from(weight)));
    } else {
        window.bins(values, |bin, count| quantiles.add(bin, count));
    }
}
