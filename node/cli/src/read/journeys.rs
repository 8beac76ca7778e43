//! `tallymesh sessions`, `retention` and `paths`: show sessions, how many people return, and what
//! people do next.

use std::io::IsTerminal;

use serde_json::{Value, json};
use tallymesh_protocol::query::journeys::{
    PathLink, PathNode, PathsAnswer, RetentionAnswer, SessionsAnswer,
};

use super::funnel::{footer, percent};
use super::local_time;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

/// Options shared by `sessions`, `retention` and `paths`.
#[derive(Debug, clap::Args)]
struct When {
    /// When people started: 24h, 7d, last_week [default: 7d]
    #[arg(long, value_name = "SPAN", conflicts_with_all = ["from", "to"])]
    range: Option<String>,
    /// Start of the range: RFC 3339, epoch seconds or milliseconds, or a date
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range, exclusive [default: now]
    #[arg(long, value_name = "TIME", requires = "from", allow_hyphen_values = true)]
    to: Option<String>,
    /// Time zone for dates, days and weeks [default: UTC]
    #[arg(long, value_name = "ZONE")]
    tz: Option<String>,
    /// First day of the week [default: monday]
    #[arg(long, value_name = "DAY")]
    week_start: Option<String>,
    /// Filter: dimension:value, dimension:a|b, !dimension:value; repeatable, and all must match
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    server: ServerArgs,
}

impl When {
    /// Returns the time zone in which a table shows times. Machine-readable formats always use UTC.
    fn shown_tz(&self) -> Option<&str> {
        self.tz.as_deref().filter(|_| self.output.format == Format::Table)
    }

    fn params(&self, own: &[(&str, &Option<String>)]) -> Vec<(String, String)> {
        let common = [
            ("range", &self.range),
            ("from", &self.from),
            ("to", &self.to),
            ("tz", &self.tz),
            ("week_start", &self.week_start),
        ];
        let single =
            common.iter().chain(own).filter_map(|(name, value)| Some((*name, value.as_ref()?)));
        let filters = self.filter.iter().map(|filter| ("filter", filter));
        single.chain(filters).map(|(name, value)| (name.to_owned(), value.clone())).collect()
    }
}

/// Show session counts, durations and bounce rates.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  Session duration by referrer:
    tallymesh sessions --group-by referrer --range 24h

  Sessions per day, with a one-hour inactivity timeout:
    tallymesh sessions --step 1d --gap 1h")]
pub struct SessionsArgs {
    /// Maximum time between two events of a session [default: 30m]
    #[arg(long, value_name = "TIME")]
    gap: Option<String>,
    /// What ends a session: inactivity (gap), or a different session_id (id) [default: gap]
    #[arg(long, value_name = "gap|id")]
    by: Option<String>,
    /// Fields or properties of the first event to group by, comma-separated
    #[arg(long, short = 'g', value_name = "FIELDS")]
    group_by: Option<String>,
    /// Number of groups to show; the rest are grouped together [default: 20]
    #[arg(long, value_name = "NUMBER", requires = "group_by")]
    top: Option<String>,
    /// Show results over time, by when sessions began: 1h, 1d, 1w
    #[arg(long, value_name = "WIDTH")]
    step: Option<String>,
    #[command(flatten)]
    when: When,
}

/// Show how many people come back.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  How many people are active in the weeks after they signed up:
    tallymesh retention signup_completed --period week --range 8w

  How many people use a feature again, by days since each person's first use:
    tallymesh retention feature_used --return feature_used --clock rolling")]
pub struct RetentionArgs {
    /// The event that puts people in a cohort
    #[arg(value_name = "EVENT")]
    start: String,
    /// The event that counts as coming back [default: any event]
    #[arg(long = "return", value_name = "EVENT")]
    comes_back: Option<String>,
    /// Length of a period: day, week or month [default: day]
    #[arg(long, value_name = "LENGTH")]
    period: Option<String>,
    /// Number of periods after the first [default: 7]
    #[arg(long, value_name = "NUMBER")]
    periods: Option<String>,
    /// Which of a person's start events count: the first in the range, every one (once per period),
    /// or only their first ever [default: first]
    #[arg(long, value_name = "first|every|ever")]
    cohort: Option<String>,
    /// Count people who came back in that exact period (on), or in that period or later (from)
    #[arg(long, value_name = "MODE")]
    mode: Option<String>,
    /// Use calendar periods (calendar), or periods measured from each person's start (rolling)
    #[arg(long, value_name = "CLOCK")]
    clock: Option<String>,
    #[command(flatten)]
    when: When,
}

/// Show what people do next.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  Pages that people visit after the pricing page:
    tallymesh paths 'page_view{page:/pricing}' --by page

  What people did before they bought:
    tallymesh paths --end purchase

  The first three steps, across all people:
    tallymesh paths --depth 3")]
pub struct PathsArgs {
    /// The event that paths start from [default: any]
    #[arg(value_name = "EVENT")]
    start: Option<String>,
    /// The event that paths lead to; without a start, they go back in time from it
    #[arg(long, value_name = "EVENT")]
    end: Option<String>,
    /// A longer pause ends a path [default: 30m]
    #[arg(long, value_name = "TIME")]
    gap: Option<String>,
    /// Field or property that distinguishes the steps [default: event]
    #[arg(long, value_name = "FIELD")]
    by: Option<String>,
    /// Number of steps [default: 5]
    #[arg(long, value_name = "NUMBER")]
    depth: Option<String>,
    /// Number of distinct values in each step; the rest are grouped together [default: 8]
    #[arg(long, value_name = "NUMBER")]
    top: Option<String>,
    #[command(flatten)]
    when: When,
}

/// Formats a fraction as a percentage in tables, and as a plain number in machine-readable formats.
fn share(value: Option<f64>, format: Format) -> Value {
    match (value, format) {
        (Some(value), Format::Table) => json!(percent(value)),
        (value, _) => json!(value),
    }
}

fn show(table: &Table, format: Format) -> Result<(), CliError> {
    match format {
        Format::Table => {
            print_text(&format!("{}\n", table.to_text(std::io::stdout().is_terminal())))
        }
        format => table.print(format),
    }
}

pub async fn run_sessions(args: SessionsArgs) -> Result<(), CliError> {
    let own = [
        ("gap", &args.gap),
        ("by", &args.by),
        ("group_by", &args.group_by),
        ("top", &args.top),
        ("step", &args.step),
    ];
    let (client, format) = (Client::new(&args.when.server)?, args.when.output.format);
    let answer: SessionsAnswer = client.get_json("/v1/sessions", &args.when.params(&own)).await?;
    if format == Format::Json {
        return print_json(&answer);
    }
    let groups: Vec<String> = answer
        .data
        .iter()
        .find_map(|row| row.group.as_ref())
        .map(|group| group.keys().cloned().collect())
        .unwrap_or_default();
    let has_time = answer.data.iter().any(|row| row.time.is_some());
    let values = ["sessions", "people", "events_per_session", "median_duration_s", "bounce_rate"];
    let mut table = Table::new(
        has_time
            .then(|| "time".to_owned())
            .into_iter()
            .chain(groups.clone())
            .chain(values.map(str::to_owned)),
    );
    for row in &answer.data {
        let time = has_time
            .then(|| json!(row.time.as_deref().map(|time| local_time(time, args.when.shown_tz()))));
        let group = groups.iter().enumerate().map(|(at, name)| match &row.group {
            Some(group) => json!(group.get(name)),
            None if row.rest && at == 0 => json!("all others"),
            None => Value::Null,
        });
        let per_session = row.events_per_session.map(|value| (value * 100.0).round() / 100.0);
        let values = [
            json!(row.sessions),
            json!(row.people),
            json!(per_session),
            json!(row.median_duration_s),
            share(row.bounce_rate, format),
        ];
        table.row(time.into_iter().chain(group).chain(values).collect());
    }
    show(&table, format)?;
    eprintln!("{}", footer(&answer.receipt));
    Ok(())
}

pub async fn run_retention(args: RetentionArgs) -> Result<(), CliError> {
    let start = Some(args.start);
    let own = [
        ("start", &start),
        ("return", &args.comes_back),
        ("period", &args.period),
        ("periods", &args.periods),
        ("cohort", &args.cohort),
        ("mode", &args.mode),
        ("clock", &args.clock),
    ];
    let (client, format) = (Client::new(&args.when.server)?, args.when.output.format);
    let answer: RetentionAnswer = client.get_json("/v1/retention", &args.when.params(&own)).await?;
    if format == Format::Json {
        return print_json(&answer);
    }
    let mut table = Table::new(
        ["from".to_owned(), "people".to_owned()]
            .into_iter()
            .chain((0..=answer.mean.len()).map(|period| format!("+{period}"))),
    );
    for cohort in &answer.data {
        let cells = [&cohort.same_period].into_iter().chain(&cohort.periods).map(|cell| {
            match (format, cell.share) {
                // The period may not even have begun, so its share is unknown rather than 0.
                _ if !cell.complete && cell.people == 0 => Value::Null,
                // The period is not over, so more people may still come back.
                (Format::Table, Some(value)) if !cell.complete => {
                    json!(format!("{} …", percent(value)))
                }
                (_, value) => share(value, format),
            }
        });
        table.row(
            [json!(local_time(&cohort.from, args.when.shown_tz())), json!(cohort.people)]
                .into_iter()
                .chain(cells)
                .collect(),
        );
    }
    let mean = answer.mean.iter().map(|value| share(*value, format));
    table.row([json!("mean"), Value::Null, Value::Null].into_iter().chain(mean).collect());
    show(&table, format)?;
    eprintln!("{}", footer(&answer.receipt));
    Ok(())
}

pub async fn run_paths(args: PathsArgs) -> Result<(), CliError> {
    let own = [
        ("start", &args.start),
        ("end", &args.end),
        ("gap", &args.gap),
        ("by", &args.by),
        ("depth", &args.depth),
        ("top", &args.top),
    ];
    let (client, format) = (Client::new(&args.when.server)?, args.when.output.format);
    let answer: PathsAnswer = client.get_json("/v1/paths", &args.when.params(&own)).await?;
    if format == Format::Json {
        return print_json(&answer);
    }
    show(
        &ways(&answer.columns, &answer.links, args.start.is_none() && args.end.is_some()),
        format,
    )?;
    eprintln!("{}", footer(&answer.receipt));
    Ok(())
}

/// Lists the ways from each step to the next. The first step has everybody.
fn ways(columns: &[Vec<PathNode>], links: &[PathLink], is_backward: bool) -> Table {
    let [from, to] = if is_backward { ["at", "before"] } else { ["from", "to"] };
    let mut table = Table::new(["step", from, to, "people"]);
    let name = |name: &Option<String>| json!(name.as_deref().unwrap_or("(nothing more)"));
    // No link begins at the last column, or where a path has ended.
    let first = columns.first().into_iter().flatten();
    for node in first.filter(|node| columns.len() == 1 || node.name.is_none()) {
        table.row(vec![json!(1), name(&node.name), Value::Null, json!(node.people)]);
    }
    for link in links {
        let PathLink { column, from, to, people } = link;
        table.row(vec![json!(column + 1), name(from), name(to), json!(people)]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_of_one_step_are_shown_although_they_have_no_links() {
        let column = vec![PathNode { name: Some("a".to_owned()), people: 3 }];
        let shown = ways(&[column], &[], false).to_json();
        assert_eq!(shown, json!([{"step": 1, "from": "a", "to": null, "people": 3}]));
    }
}
