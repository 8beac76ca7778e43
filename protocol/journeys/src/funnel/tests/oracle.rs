//! A brute-force reference that tries every possible sequence of a person's events. It shares only
//! the query and row types with the engine.

use super::{End, Funnel, Order, Row, STEPS_MAX};

const fn fits(row: &Row, step: usize) -> bool {
    row.fits & (1 << step) != 0
}

fn is_between(funnel: &Funnel, way: usize, row: &Row) -> bool {
    funnel.order == Order::Strict
        || (0..funnel.exclusions.len())
            .any(|kind| fits(row, STEPS_MAX + kind) && funnel.exclusions[kind].contains(&way))
}

/// Whether an excluded event between two moments breaks the transition `way`.
fn is_broken(funnel: &Funnel, rows: &[Row], way: usize, from_ms: i64, to_ms: i64) -> bool {
    rows.iter()
        .any(|row| from_ms < row.time_ms && row.time_ms < to_ms && is_between(funnel, way, row))
}

fn may_follow(
    funnel: &Funnel,
    rows: &[Row],
    step: usize,
    entry_ms: i64,
    last: usize,
    next: usize,
    with_breaks: bool,
) -> bool {
    let has_doubles =
        rows.iter().any(|row| (0..funnel.steps).filter(|step| fits(row, *step)).count() > 1);
    let (from, to) = (rows[last].time_ms, rows[next].time_ms);
    let in_order = from <= to + if has_doubles { 0 } else { funnel.grace_ms };
    let in_time = to - entry_ms <= funnel.window_ms
        && funnel.step_windows_ms.get(step - 1).is_none_or(|window| to - from <= *window);
    fits(&rows[next], step)
        && in_order
        && in_time
        && !(with_breaks && is_broken(funnel, rows, step - 1, from, to))
}

pub fn is_way(funnel: &Funnel, rows: &[Row], way: &[usize]) -> bool {
    let entry_ms = rows[way[0]].time_ms;
    if funnel.order == Order::Any {
        let is_in_time =
            |row: &usize| (0..=funnel.window_ms).contains(&(rows[*row].time_ms - entry_ms));
        return funnel.entries.contains(&entry_ms)
            && way.iter().all(is_in_time)
            && steps_for(funnel.steps, rows, way, 0);
    }
    let follows = |step: usize| {
        !way[..step].contains(&way[step])
            && may_follow(funnel, rows, step, entry_ms, way[step - 1], way[step], true)
    };
    fits(&rows[way[0]], 0) && funnel.entries.contains(&entry_ms) && (1..way.len()).all(follows)
}

/// Whether each row can be assigned to a distinct step.
fn steps_for(steps: usize, rows: &[Row], way: &[usize], taken: u32) -> bool {
    let Some((first, rest)) = way.split_first() else { return true };
    (0..steps).any(|step| {
        taken & 1 << step == 0
            && fits(&rows[*first], step)
            && steps_for(steps, rows, rest, taken | 1 << step)
    })
}

fn all_ways(funnel: &Funnel, rows: &[Row], with_breaks: bool) -> Vec<Vec<usize>> {
    let entries = (0..rows.len())
        .filter(|row| fits(&rows[*row], 0) && funnel.entries.contains(&rows[*row].time_ms));
    let mut ways: Vec<Vec<usize>> = entries.map(|row| vec![row]).collect();
    let mut at = 0;
    while at < ways.len() {
        let way = ways[at].clone();
        at += 1;
        if way.len() < funnel.steps {
            let (entry_ms, last) = (rows[way[0]].time_ms, way[way.len() - 1]);
            let next = (0..rows.len()).filter(|next| {
                !way.contains(next)
                    && may_follow(funnel, rows, way.len(), entry_ms, last, *next, with_breaks)
            });
            ways.extend(next.map(|next| [&way[..], &[next]].concat()));
        }
    }
    ways
}

/// Returns every choice of rows that can be assigned to distinct steps, in any order.
fn all_choices(funnel: &Funnel, rows: &[Row]) -> Vec<Vec<usize>> {
    let choice =
        |bits: u32| (0..rows.len()).filter(|row| bits & 1 << row != 0).collect::<Vec<usize>>();
    (1..1u32 << rows.len())
        .map(choice)
        .filter(|way| way.len() <= funnel.steps && is_way(funnel, rows, way))
        .collect()
}

/// Returns the number of steps that a person reached, the latest entry that leads that far, and how
/// the way ended.
pub fn best(funnel: &Funnel, rows: &[Row]) -> Option<(usize, i64, End)> {
    let is_any = funnel.order == Order::Any;
    let ways = if is_any { all_choices(funnel, rows) } else { all_ways(funnel, rows, true) };
    let (reached, entry_ms) = ways.iter().map(|way| (way.len(), rows[way[0]].time_ms)).max()?;
    let now = funnel.settled_ms;
    // Whether an event that happened now could be the next step.
    let may_go_on = |way: &&Vec<usize>| {
        let last_ms = rows[way[way.len() - 1]].time_ms;
        way.len() < funnel.steps
            && rows[way[0]].time_ms + funnel.window_ms >= now
            && (is_any
                || (funnel
                    .step_windows_ms
                    .get(way.len() - 1)
                    .is_none_or(|window| last_ms + window >= now)
                    && !is_broken(funnel, rows, way.len() - 1, last_ms, now)))
    };
    let end = if reached == funnel.steps {
        End::Converted
    } else if ways.iter().any(|way| may_go_on(&way)) {
        End::Open
    } else if !is_any && all_ways(funnel, rows, false).iter().any(|way| way.len() > reached) {
        End::Excluded
    } else {
        End::Dropped
    };
    Some((reached, entry_ms, end))
}
