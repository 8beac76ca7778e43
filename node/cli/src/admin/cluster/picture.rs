//! Draws the cluster as text: a table of nodes, a cell for each shard, the moves under way, history
//! and warnings.

use std::time::Duration;

use super::history::history;
use super::view::{Change, Cluster, Health, HotEvent, Node, Shard, State, ranges};
use crate::output::paint::Paint;
use crate::output::printable;

/// Number of shards per line.
const CELLS: usize = 32;
const BAR: usize = 20;
/// Maximum number of hot event names (those counted by several shards) to list.
const HOT_EVENTS_SHOWN: usize = 5;

pub fn picture(cluster: &Cluster, paint: Paint) -> String {
    let mut text = header(cluster, paint);
    text.push('\n');
    text.push_str(&nodes(cluster, paint));
    text.push('\n');
    text.push_str(&shards(cluster, paint));
    text.push_str(&moves(cluster, paint));
    text.push_str(&history(cluster, paint));
    text.push_str(&warnings(cluster, paint));
    text
}

fn warnings(cluster: &Cluster, paint: Paint) -> String {
    let line =
        |warning: &String| format!("  {}\n", paint.yellow(&format!("! {}", printable(warning))));
    let lines: String = cluster.warnings.iter().map(line).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

fn header(cluster: &Cluster, paint: Paint) -> String {
    let (nodes, shards) = (cluster.nodes.len(), cluster.shards.len());
    let plural = |n: usize| if n == 1 { "" } else { "s" };
    let copies = if cluster.replication == 1 {
        "1 copy of each".to_owned()
    } else {
        format!("{} copies of each", cluster.replication)
    };
    let seen =
        cluster.seen_by().map(|name| format!("   seen by {}", printable(name))).unwrap_or_default();
    let what = format!("{nodes} node{}, {shards} shard{}, {copies}", plural(nodes), plural(shards));
    format!("  {}   {what}{}\n", paint.bold(&printable(&cluster.name)), paint.dim(&seen))
}

/// A column of the table: its heading, and an uncoloured cell for each node.
struct Column {
    head: &'static str,
    cells: Vec<String>,
    right: bool,
}

fn nodes(cluster: &Cluster, paint: Paint) -> String {
    let column = |head, right, cell: &dyn Fn(&Node) -> String| Column {
        head,
        cells: cluster.nodes.iter().map(cell).collect(),
        right,
    };
    let unknown = || "–".to_owned();
    let columns = [
        column("NODE", false, &|node| printable(&node.name)),
        column("STATE", false, &|node| node.state().as_str().to_owned()),
        column("SINCE", true, &|node| node.since().map_or_else(unknown, human_duration)),
        column("LEADS", true, &|node| cluster.leads(node).to_string()),
        column("SHARDS", true, &|node| cluster.held(node).to_string()),
        column("LAG", true, &|node| cluster.lag(node).map_or_else(unknown, |lag| lag.to_string())),
        column("VERSION", false, &|node| node.version.as_deref().map_or_else(unknown, printable)),
        column("HTTP", false, &|node| node.http.as_deref().map_or_else(unknown, printable)),
    ];
    let width = |column: &Column| {
        column
            .cells
            .iter()
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
            .max(column.head.len())
    };
    let padded = |column: &Column, cell: &str| {
        let space = " ".repeat(width(column).saturating_sub(cell.chars().count()));
        if column.right { format!("{space}{cell}") } else { format!("{cell}{space}") }
    };
    let heads: Vec<String> = columns.iter().map(|column| padded(column, column.head)).collect();
    let mut text = format!("  {}\n", paint.dim(format!("  {}", heads.join("   ")).trim_end()));
    for (at, node) in cluster.nodes.iter().enumerate() {
        let cells: Vec<String> =
            columns.iter().map(|column| padded(column, &column.cells[at])).collect();
        let line = cells.join("   ");
        let line = match node.state() {
            State::Active => format!("{} {line}", paint.green("●")),
            State::Draining | State::NotReady | State::ReadOnly => {
                format!("{} {}", paint.yellow("◐"), paint.yellow(&line))
            }
            State::Silent => format!("{} {}", paint.red("✗"), paint.red(&line)),
        };
        text.push_str(&format!("  {}\n", line.trim_end()));
    }
    for node in &cluster.nodes {
        // Silent nodes are marked in the table already.
        for trouble in cluster.trouble(node).into_iter().filter(|_| node.state() != State::Silent) {
            text.push_str(&format!(
                "    {}\n",
                paint.red(&printable(&format!("{} {trouble}", node.name)))
            ));
        }
        let drift = node.config_drift.as_deref().unwrap_or_default();
        if !drift.is_empty() {
            let line = format!(
                "the configuration of {} differs from the cluster's settings, which apply: {}",
                node.name,
                drift.join(", ")
            );
            text.push_str(&format!("    {}\n", paint.yellow(&printable(&line))));
        }
    }
    text
}

fn cell(paint: Paint, health: Health) -> String {
    match health {
        Health::Healthy => paint.green("■"),
        Health::UnderReplicated => paint.yellow("■"),
        Health::Moving => paint.cyan("◧"),
        Health::NoLeader | Health::NoMajority => paint.red("□"),
        Health::Stopped => paint.red("✗"),
        Health::Diverged => paint.red("≠"),
    }
}

fn shards(cluster: &Cluster, paint: Paint) -> String {
    let mut text = String::new();
    for (at, row) in cluster.shards.chunks(CELLS).enumerate() {
        let head = if at == 0 { "SHARDS" } else { "" };
        let cells: Vec<String> =
            row.iter().map(|shard| cell(paint, cluster.health(shard))).collect();
        text.push_str(&format!("    {}  {}\n", paint.dim(&format!("{head:6}")), cells.join(" ")));
    }
    for (health, says) in [
        (Health::NoLeader, "without a leader: they accept no events"),
        (Health::NoMajority, "without a majority of replicas: they accept no events"),
        (Health::Stopped, "stopped: see the node's log"),
        (Health::Diverged, "with replicas that differ: see /health of their nodes"),
        (Health::UnderReplicated, "with fewer replicas than configured"),
        (Health::Moving, "being moved"),
    ] {
        let those = cluster.shards_in(health);
        if those.is_empty() {
            continue;
        }
        let line = format!("{} {says} ({})", those.len(), ranges(&those));
        let line = match health {
            Health::NoLeader | Health::NoMajority | Health::Stopped | Health::Diverged => {
                paint.red(&line)
            }
            Health::UnderReplicated => paint.yellow(&line),
            _ => paint.cyan(&line),
        };
        text.push_str(&format!("            {line}\n"));
    }
    if cluster.shards_in(Health::Healthy).len() == cluster.shards.len()
        && !cluster.shards.is_empty()
    {
        text.push_str(&format!(
            "            {}\n",
            paint.green("all shards have a leader and all replicas")
        ));
    }
    if let Some((may_lose, line)) = cluster.resilience() {
        text.push_str(&format!(
            "            {}\n",
            if may_lose > 0 { paint.green(&line) } else { paint.yellow(&line) }
        ));
    }
    for (at, HotEvent { event, shards, from }) in cluster.hot_events.iter().enumerate() {
        if at == HOT_EVENTS_SHOWN {
            text.push_str(&format!(
                "            {} more event names are counted by several shards\n",
                cluster.hot_events.len() - at
            ));
            break;
        }
        let from = from.as_ref().map(|from| format!(", from {from} on")).unwrap_or_default();
        text.push_str(&format!(
            "            {}\n",
            printable(&format!("{event} is counted by {shards} shards together{from}"))
        ));
    }
    text
}

fn moves(cluster: &Cluster, paint: Paint) -> String {
    let moving: Vec<&Shard> =
        cluster.shards.iter().filter(|shard| cluster.health(shard) == Health::Moving).collect();
    let mut text = String::new();
    for (at, shard) in moving.into_iter().enumerate() {
        let head = if at == 0 { "\n    MOVES   " } else { "            " };
        let leaves = if shard.leaving.is_empty() {
            String::new()
        } else {
            format!(" from {}", shard.leaving.join(", "))
        };
        let comes = shard.joining.iter().map(|joining| {
            format!("to {}  {}", joining.node, progress(joining.done_bytes, joining.total_bytes))
        });
        let comes: Vec<String> = comes.collect();
        text.push_str(&format!(
            "{}shard {}{} {}\n",
            paint.dim(head),
            shard.shard,
            printable(&leaves),
            printable(&comes.join(", "))
        ));
    }
    text
}

fn progress(done: Option<u64>, total: Option<u64>) -> String {
    let (Some(done), Some(total)) = (done, total.filter(|total| *total > 0)) else {
        return "catching up".to_owned();
    };
    let filled = (done.min(total) as usize * BAR) / total as usize;
    let bar: String = (0..BAR).map(|at| if at < filled { '━' } else { '╌' }).collect();
    let mib = |bytes: u64| format!("{:.1}", bytes as f64 / f64::from(1 << 20));
    format!("{bar} {:>3} %  {} of {} MiB", done.min(total) * 100 / total, mib(done), mib(total))
}

/// Describes a change in one line.
pub fn describe_change(change: &Change, paint: Paint) -> String {
    match change {
        Change::Joined(node) => paint.green(&format!("{} joined", printable(node))),
        Change::Left(node) => paint.yellow(&format!("{} was removed", printable(node))),
        Change::Node(node, State::Silent) => paint.red(&format!("{} is silent", printable(node))),
        Change::Node(node, State::Active) => paint.green(&format!("{} is back", printable(node))),
        Change::Node(node, state) => {
            paint.yellow(&format!("{} is {}", printable(node), state.as_str()))
        }
        Change::NoLeader(shards) => paint.red(&format!("without a leader: {}", ranges(shards))),
        Change::Leads(node, shards) => {
            let plural = if shards.len() == 1 { "" } else { "s" };
            paint.green(&format!("{} now leads shard{plural} {}", printable(node), ranges(shards)))
        }
    }
}

/// Formats a duration in its one or two largest units.
pub fn human_duration(duration: Duration) -> String {
    let s = duration.as_secs();
    match s {
        0..60 => format!("{s} s"),
        60..3_600 => format!("{} min", s / 60),
        3_600..86_400 => format!("{} h {} min", s / 3_600, s % 3_600 / 60),
        _ => format!("{} d {} h", s / 86_400, s % 86_400 / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::super::view::tests::fleet;
    use super::*;

    #[test]
    fn fleet_in_order_is_drawn_in_columns() {
        let text = picture(&fleet(None, None), Paint::NONE);
        let expected = "\x20 demo   3 nodes, 4 shards, 3 copies of each   seen by n1

    NODE   STATE    SINCE   LEADS   SHARDS   LAG   VERSION   HTTP
  ● n1     active   1 min       2        4     0   0.1.0     127.0.0.1:7070
  ● n2     active   1 min       1        4     1   0.1.0     127.0.0.1:7071
  ● n3     active   1 min       1        4     2   0.1.0     127.0.0.1:7072

    SHARDS  ■ ■ ■ ■
            all shards have a leader and all replicas
";
        let shown: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(shown, expected.lines().collect::<Vec<_>>());
    }

    #[test]
    fn warnings_come_last_and_do_not_fail_a_check() {
        let warnings = vec!["the last backup failed".to_owned()];
        let cluster = Cluster { warnings, ..fleet(None, None) };
        let text = picture(&cluster, Paint::NONE);
        assert!(text.ends_with("\n\n  ! the last backup failed\n"), "{text}");
        assert_eq!(cluster.troubles(), fleet(None, None).troubles());
    }

    #[test]
    fn what_is_wrong_is_said_with_the_shards_that_it_touches() {
        let text = picture(&fleet(Some("n2"), None), Paint::NONE);
        assert!(text.contains("✗ n2     silent"), "{text}");
        assert!(
            text.contains("■ □ ■ ■")
                && text.contains("1 without a leader: they accept no events (1)"),
            "{text}"
        );
        assert!(text.contains("3 with fewer replicas than configured (0, 2-3)"), "{text}");
    }

    #[test]
    fn shards_without_a_majority_are_shown_as_down_and_fail_a_check() {
        let mut cluster = fleet(Some("n2"), None);
        cluster.nodes[2].alive = Some(false);
        let text = picture(&cluster, Paint::NONE);
        let line = "2 without a majority of replicas: they accept no events (0, 3)";
        assert!(text.contains("□ □ □ □") && text.contains(line), "{text}");
        let troubles = cluster.troubles().join("; ");
        assert!(troubles.contains("0, 3 without a majority of replicas"), "{troubles}");
    }

    #[test]
    fn how_many_nodes_may_be_lost_is_said_and_why_none() {
        let mut cluster = fleet(None, None);
        let mut says = |may_lose, replication, line: &str| {
            (cluster.may_lose, cluster.replication) = (Some(may_lose), replication);
            cluster.shards.iter_mut().for_each(|shard| shard.may_lose = Some(may_lose));
            let text = picture(&cluster, Paint::NONE);
            assert!(text.contains(line), "{line}: {text}");
        };
        says(1, 3, "any one node may fail");
        says(2, 5, "any 2 nodes may fail");
        says(0, 3, "no node may fail: shards 0-3 have no replica to spare");
        says(
            0,
            1,
            "no node may fail: each shard has one replica; `tallymesh cluster settings \
             replication=3`",
        );
    }

    #[test]
    fn events_that_several_shards_count_are_named_as_far_as_there_is_room() {
        let mut cluster = fleet(None, None);
        let hot = |n: usize| HotEvent {
            event: format!("e{n}"),
            shards: 4,
            from: (n == 1).then(|| "2026-12-20T05:00:00Z".to_owned()),
        };
        cluster.hot_events = (0..7).map(hot).collect();
        let text = picture(&cluster, Paint::NONE);
        assert!(text.contains("e0 is counted by 4 shards together\n"), "{text}");
        assert!(
            text.contains("e1 is counted by 4 shards together, from 2026-12-20T05:00:00Z on\n"),
            "{text}"
        );
        assert!(
            text.contains(" 2 more event names are counted by several shards\n")
                && !text.contains("e5"),
            "{text}"
        );
    }

    #[test]
    fn a_configuration_that_differs_is_told() {
        let mut cluster = fleet(None, None);
        cluster.nodes[1].config_drift =
            Some(vec!["windows.lateness".to_owned(), "metrics".to_owned()]);
        let text = picture(&cluster, Paint::NONE);
        assert!(
            text.contains(
                "    the configuration of n2 differs from the cluster's settings, which apply: \
                 windows.lateness, metrics\n"
            ),
            "{text}"
        );
    }

    #[test]
    fn moves_show_how_far_they_are() {
        let mut cluster = fleet(None, None);
        let joining =
            serde_json::json!([{ "node": "n2", "done_bytes": 3 << 20, "total_bytes": 4 << 20 }]);
        cluster.shards[2].joining = serde_json::from_value(joining).expect("read");
        cluster.shards[2].leaving = vec!["n1".to_owned()];
        let text = picture(&cluster, Paint::NONE);
        assert!(
            text.contains(
                "MOVES   shard 2 from n1 to n2  ━━━━━━━━━━━━━━━╌╌╌╌╌  75 %  3.0 of 4.0 MiB"
            ),
            "{text}"
        );
        assert_eq!(progress(None, None), "catching up");
        assert_eq!(progress(Some(5), Some(0)), "catching up");
    }

    #[test]
    fn times_are_said_in_their_largest_units() {
        let said = |s| human_duration(Duration::from_secs(s));
        assert_eq!(
            [said(3), said(61), said(7_260), said(90_000)],
            ["3 s", "1 min", "2 h 1 min", "1 d 1 h"]
        );
    }
}
