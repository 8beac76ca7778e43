//! `tallymesh funnel`: shows how many people complete each of a series of steps, and why others do
//! not.

mod picture;

pub(super) use picture::percent;

use std::io::IsTerminal;

use serde_json::{Value, json};
use tallymesh_protocol::query::journeys::{Explained, FunnelAnswer, JourneyReceipt};

use super::local_time;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::paint::Paint;
use crate::output::{Format, OutputArgs, Table, print_json, print_text, printable};

const EXAMPLES: &str = "\
Examples:
  How many people sign up within a day of viewing the pricing page:
    tallymesh funnel 'page_view{page:/pricing}' signup_started signup_completed --window 1d

  By country, for people who started last week:
    tallymesh funnel signup_started signup_completed --range last_week --group-by country_code

  Who did not reach the second step, and why:
    tallymesh funnel signup_started signup_completed --at 2

  Why a specific user did not complete the funnel:
    tallymesh funnel signup_started signup_completed --user ada

Each person is counted once, by their furthest attempt. People whose conversion window is still \
                        open are not counted as drop-offs.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct FunnelArgs {
    /// The steps in order: event names, a|b for either of two, or page_view{page:/pricing} with
    /// filters
    #[arg(required = true, value_name = "STEP")]
    steps: Vec<String>,
    /// When people entered the funnel: 24h, 7d, last_week [default: 7d]
    #[arg(long, value_name = "SPAN", conflicts_with_all = ["from", "to"])]
    range: Option<String>,
    /// Start of the range: RFC 3339, epoch seconds or milliseconds, or a date
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range, exclusive [default: now]
    #[arg(long, value_name = "TIME", requires = "from", allow_hyphen_values = true)]
    to: Option<String>,
    /// Time zone for dates and --step intervals [default: UTC]
    #[arg(long, value_name = "ZONE")]
    tz: Option<String>,
    /// First day of the week [default: monday]
    #[arg(long, value_name = "DAY")]
    week_start: Option<String>,
    /// Maximum time from the first step to the last: 30m, 1d, or session for steps within one
    /// session [default: 7d]
    #[arg(long, value_name = "TIME")]
    window: Option<String>,
    /// What to count: people, entries or sessions [default: people]
    #[arg(long, value_name = "WHAT")]
    count: Option<String>,
    /// Maximum time between consecutive steps: one value for all, or one per pair, such as 10m,1h
    #[arg(long, value_name = "TIME")]
    step_window: Option<String>,
    /// Required step order: ordered, strict (no other events in between), or any
    #[arg(long, value_name = "ORDER")]
    order: Option<String>,
    /// Events that must not occur between steps: refund, or refund@2-3 for only between steps 2 and
    /// 3
    #[arg(long, value_name = "EVENT")]
    exclude: Option<String>,
    /// How much earlier than the step before a step may be, because clocks differ [default: 1s]
    #[arg(long, value_name = "TIME")]
    grace: Option<String>,
    /// Fields or properties to group by, comma-separated
    #[arg(long, short = 'g', value_name = "FIELDS")]
    group_by: Option<String>,
    /// Number of groups to show; the rest are grouped together [default: 20]
    #[arg(long, value_name = "NUMBER", requires = "group_by")]
    top: Option<String>,
    /// The event that determines the group: entry, first or last
    #[arg(long, value_name = "EVENT", requires = "group_by")]
    touch: Option<String>,
    /// Show results over time, by when people entered: 1h, 1d, 1w
    #[arg(long, value_name = "WIDTH")]
    step: Option<String>,
    /// Filter: dimension:value, dimension:a|b, !dimension:value; repeatable, and all must match
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Explain why this user did not get further
    #[arg(long, value_name = "ID", conflicts_with = "at")]
    user: Option<String>,
    /// List the most recent people who did not reach this step
    #[arg(long, value_name = "NUMBER")]
    at: Option<u8>,
    /// List only people with this outcome: dropped, open, excluded, reached
    #[arg(long, value_name = "STATE", requires = "at")]
    state: Option<String>,
    /// Number of people to list [default: 20]
    #[arg(long, value_name = "NUMBER", requires = "at")]
    limit: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    server: ServerArgs,
}

impl FunnelArgs {
    fn params(&self) -> Vec<(String, String)> {
        let single = [
            ("range", &self.range),
            ("from", &self.from),
            ("to", &self.to),
            ("tz", &self.tz),
            ("week_start", &self.week_start),
            ("window", &self.window),
            ("count", &self.count),
            ("step_window", &self.step_window),
            ("order", &self.order),
            ("exclude", &self.exclude),
            ("grace", &self.grace),
            ("group_by", &self.group_by),
            ("top", &self.top),
            ("touch", &self.touch),
            ("step", &self.step),
            ("user", &self.user),
            ("state", &self.state),
            ("limit", &self.limit),
        ];
        let single = single.into_iter().filter_map(|(name, value)| Some((name, value.clone()?)));
        let others = self
            .filter
            .iter()
            .map(|filter| ("filter", filter.clone()))
            .chain(self.at.map(|at| ("at", at.to_string())));
        let steps = ("steps", self.steps.join(","));
        std::iter::once(steps)
            .chain(single)
            .chain(others)
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

pub async fn run(args: FunnelArgs) -> Result<(), CliError> {
    let (client, params) = (Client::new(&args.server)?, args.params());
    if args.user.is_some() || args.at.is_some() {
        let explained: Explained = client.get_json("/v1/funnel/explain", &params).await?;
        return show_people(&args, &explained);
    }
    let answer: FunnelAnswer = client.get_json("/v1/funnel", &params).await?;
    match args.output.format {
        Format::Json => print_json(&answer)?,
        Format::Csv => print_text(&table(&answer).to_csv())?,
        Format::Table => {
            let paint = Paint::stdout();
            print_text(&picture::funnel(&answer, paint))?;
            if answer.data.iter().any(|group| group.series.is_some()) {
                print_text(&format!(
                    "\n{}\n",
                    over_time(&answer, args.tz.as_deref()).to_text(std::io::stdout().is_terminal())
                ))?;
            }
        }
    }
    eprintln!("{}", footer(&answer.receipt));
    Ok(())
}

/// Returns a human-readable name for a group.
fn group_name(
    group: Option<&std::collections::BTreeMap<String, Option<String>>>,
    rest: bool,
) -> Option<String> {
    match group {
        None => rest.then(|| "all others".to_owned()),
        Some(group) => {
            let texts: Vec<String> = group
                .values()
                .map(|text| text.as_deref().map_or("(none)".to_owned(), printable))
                .collect();
            Some(texts.join(", "))
        }
    }
}

fn table(answer: &FunnelAnswer) -> Table {
    let mut table = Table::new([
        "group",
        "step",
        "event",
        "people",
        "from_previous",
        "median_s",
        "dropped",
        "open",
        "excluded",
    ]);
    for group in &answer.data {
        for (at, step) in group.steps.iter().enumerate() {
            table.row(vec![
                json!(group_name(group.group.as_ref(), group.rest)),
                json!(at + 1),
                json!(step.event),
                json!(step.people),
                json!(step.from_previous),
                json!(step.median_s),
                json!(step.dropped),
                json!(step.open),
                json!(step.excluded),
            ]);
        }
    }
    table
}

fn over_time(answer: &FunnelAnswer, tz: Option<&str>) -> Table {
    let names = answer
        .data
        .first()
        .map(|group| group.steps.iter().map(|step| step.event.clone()).collect::<Vec<_>>())
        .unwrap_or_default();
    let mut table = Table::new(
        ["time".to_owned(), "group".to_owned()]
            .into_iter()
            .chain(names)
            .chain(["open", "conversion"].map(str::to_owned)),
    );
    for group in &answer.data {
        let name = group_name(group.group.as_ref(), group.rest);
        for point in group.series.iter().flatten() {
            let people = point.people.iter().map(|people| json!(people));
            let conversion =
                point.conversion.map_or(Value::Null, |share| json!(picture::percent(share)));
            table.row(
                [json!(local_time(&point.time, tz)), json!(name)]
                    .into_iter()
                    .chain(people)
                    .chain([json!(point.open), conversion])
                    .collect(),
            );
        }
    }
    table
}

fn show_people(args: &FunnelArgs, explained: &Explained) -> Result<(), CliError> {
    match args.output.format {
        Format::Json => print_json(explained)?,
        Format::Csv => {
            let mut table = Table::new(["user_id", "anonymous_id", "session_id", "reached", "why"]);
            for one in &explained.data {
                let ids = [&one.person.user_id, &one.person.anonymous_id, &one.person.session_id];
                table.row(
                    ids.into_iter()
                        .map(|id| json!(id))
                        .chain([json!(one.reached), json!(one.why)])
                        .collect(),
                );
            }
            print_text(&table.to_csv())?;
        }
        Format::Table => {
            print_text(&picture::people(explained, args.user.as_deref(), Paint::stdout()))?
        }
    }
    if explained.data.is_empty() {
        eprintln!(
            "Nobody has this result. Try --state open for people who still have time, or --state \
             reached for those who succeeded."
        );
    }
    eprintln!("{}", footer(&explained.receipt));
    Ok(())
}

/// Summarises the receipt in one line.
pub(super) fn footer(receipt: &JourneyReceipt) -> String {
    let mut parts = vec![format!("entered from {} to {}", receipt.from, receipt.to)];
    let JourneyReceipt { shards, kept_since, sampled, flagged_people, .. } = receipt;
    if shards.answered < shards.asked {
        parts.push(format!("INCOMPLETE: {} of {} shards answered", shards.answered, shards.asked));
    }
    // Both times have the same format, so they can be compared as text.
    if let Some(since) = kept_since.as_ref().filter(|since| **since > receipt.from) {
        parts.push(format!(
            "INCOMPLETE: some events from before {since} are no longer kept \
             (retention.journeys; for properties retention.raw)"
        ));
    }
    if !receipt.complete && parts.len() == 1 {
        parts.push(
            "INCOMPLETE: some of these events were lost, or had more properties than can be kept, \
             or logins outside the range are unknown (query.login_reach), or there are too many \
             groups (__other__), or their sampling is unknown"
                .to_owned(),
        );
    }
    if *sampled < 1.0 {
        parts.push(format!(
            "only {} of some of these events are kept (sampling)",
            picture::percent(*sampled)
        ));
    }
    if receipt.nameless_events > 0 {
        parts.push(format!(
            "{} events without any user, device or session id were ignored",
            receipt.nameless_events
        ));
    }
    if *flagged_people > 0 {
        parts.push(format!("{flagged_people} people had too many events to consider all of them"));
    }
    parts.join(" · ")
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    #[test]
    fn options_become_the_parameters_of_the_same_name() {
        let line = "funnel a b --grace 0s -g source --top 50 --week-start sunday --at 2 --limit 5";
        let command = FunnelArgs::augment_args(Command::new("funnel"));
        let matches = command.try_get_matches_from(line.split(' ')).expect("valid options");
        let params = FunnelArgs::from_arg_matches(&matches).expect("valid options").params();
        let text: Vec<_> = params.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(
            text.join("&"),
            "steps=a,b&week_start=sunday&grace=0s&group_by=source&top=50&limit=5&at=2"
        );
    }
}
