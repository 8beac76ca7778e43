//! `tallymesh query`: runs a metric query and prints its rows to stdout and its receipt to stderr.

use std::collections::BTreeMap;
use std::io::IsTerminal;

use reqwest::{Method, Response};
use serde_json::Value;
use tallymesh_protocol::filter::EMPTY_TEXT;
use tallymesh_protocol::limits::ROWS_MAX;
use tallymesh_protocol::query::answer::{
    Answer, CURSOR_HEADER, LateOpen, RECEIPT_HEADER, Receipt, Row, Uncounted,
};
use tallymesh_protocol::query::request::formula::Formula;
use tallymesh_protocol::time::rfc3339;

use super::local_time;
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_text};

const EXAMPLES: &str = "\
Examples:
  Page views in the last 24 hours:
    tallymesh query --metric page_view

  The ten countries with the most users this week:
    tallymesh query --metric page_view --agg users,count --range 7d --group-by country_code \
                        --order=-value --limit 10

  Mobile sign-ups by day in Berlin time, compared with the week before:
    tallymesh query --metric signup_completed --range 7d --step 1d --tz Europe/Berlin --filter \
                        device_type:mobile --compare week

  Users by week, with weeks that begin on Sunday; and this month compared with the same part of \
                        last month:
    tallymesh query --metric page_view --agg users --range last_8_full_weeks --step 1w \
                        --week-start sunday
    tallymesh query --metric page_view --range this_month --compare previous

  Sign-up conversion rate by country, as a percentage:
    tallymesh query --formula 'signup_completed / signup_started' --name conversion --unit % \
                        --group-by country_code --order=-value

  Views from sources containing 'web' (case-insensitive), as a seven-day moving average:
    tallymesh query --metric page_view --filter 'source*=(?i)web' --range last_30_full_days --step \
                        1d --running 7

  The top five countries by hour, with the rest grouped together:
    tallymesh query --metric page_view --range 24h --step 1h --group-by country_code --top 5

  A report as it looked at nine this morning, without events that arrived later:
    tallymesh query --metric purchase --agg count,sum --from 2026-01-01 --to 2026-01-02 --as-of \
                        2026-01-02T09:00:00Z

  Sign-ups by a property that is not a dimension of any metric, computed from raw events; then \
                        saved as a metric so that the query is fast:
    tallymesh query --metric signup_completed --group-by plan
    tallymesh query --metric signup_completed --group-by plan --keep signups_by_plan

  All events by name, for scripts:
    tallymesh query --metric '*' --group-by event --from 2026-01-01 --to 2026-02-01 -o csv

Exit codes: 0 success, 1 failure, 2 invalid parameter, 3 no node reachable.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct QueryArgs {
    /// Event name, metric, or * for all events
    #[arg(long, short = 'm', value_name = "NAME", required_unless_present = "formula")]
    metric: Option<String>,
    /// Aggregates, comma-separated: count, sum, min, max, avg, last, users, sessions, p50, p95,
    /// p99.9, unique(properties.account) ... [default: count]
    #[arg(long, value_name = "LIST")]
    agg: Option<String>,
    /// Formula instead of a metric: 'signup_completed / signup_started', 'sum(purchase) /
    /// users(page_view{country_code:DE})'
    #[arg(
        long,
        value_name = "FORMULA",
        conflicts_with_all = ["metric", "agg"],
        allow_hyphen_values = true
    )]
    formula: Option<String>,
    /// Name of the formula's value [default: value]
    #[arg(long, value_name = "NAME", requires = "formula")]
    name: Option<String>,
    /// Unit of the formula's value; % multiplies it by 100
    #[arg(long, value_name = "UNIT", requires = "formula")]
    unit: Option<String>,
    /// Time range: the last 15m, 24h, 7d, 4w; or today, yesterday, this_week, last_month,
    /// this_year, last_7_full_days ... [default: 24h]
    #[arg(long, value_name = "SPAN", conflicts_with_all = ["from", "to"])]
    range: Option<String>,
    /// Start of the range: RFC 3339, epoch seconds or milliseconds, or a date
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range, exclusive [default: now]
    #[arg(long, value_name = "TIME", requires = "from", allow_hyphen_values = true)]
    to: Option<String>,
    /// Time interval per row: 1m, 5m, 15m, 1h, 1d, 1w, 1mo or auto [default: a single row for the
    /// whole range]
    #[arg(long, value_name = "STEP")]
    step: Option<String>,
    /// Use `total` for a running total, or a number of steps for a moving average
    #[arg(long, value_name = "HOW", requires = "step")]
    running: Option<String>,
    /// Dimensions to group by, comma-separated: source, device_type, country_code, event, or the
    /// metric's own dimensions
    #[arg(long, value_name = "LIST")]
    group_by: Option<String>,
    /// Show only the N largest groups, and combine the rest into one
    #[arg(long, value_name = "N", requires = "group_by")]
    top: Option<String>,
    /// Filter: dimension:value, dimension:a|b, !dimension:value, dimension: (null), 'dimension:""'
    /// (empty text); 'path*=a' contains, 'path^=a' starts with, 'path$=a' ends with, 'path~=^a+$'
    /// matches, 'path*=(?i)a' ignores case; repeatable, and all must match
    #[arg(long, value_name = "FILTER")]
    filter: Vec<String>,
    /// Sort order: time, -time, value or -value, where value is the first aggregate [default: time]
    #[arg(long, value_name = "ORDER", allow_hyphen_values = true)]
    order: Option<String>,
    /// Maximum number of rows [default: 1000; all with --top, --formula or -o csv]
    #[arg(long, value_name = "ROWS")]
    limit: Option<String>,
    /// Time zone for steps and dates, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    tz: Option<String>,
    /// First day of the week [default: monday]
    #[arg(long, value_name = "DAY")]
    week_start: Option<String>,
    /// Show the result as it was at this time, without events that arrived later
    #[arg(long, value_name = "TIME")]
    as_of: Option<String>,
    /// Compare with an earlier range: previous, day, week, month, year, 28d, or its start date in
    /// the --tz time zone
    #[arg(long, value_name = "WHAT")]
    compare: Option<String>,
    /// How to fill steps that have no events: none, zero or null
    #[arg(long, value_name = "HOW")]
    fill: Option<String>,
    /// What to do if a shard does not respond: fail, or allow partial results
    #[arg(long, value_name = "HOW")]
    partial: Option<String>,
    /// Fetch the next page, using the cursor returned with the previous one
    #[arg(long, value_name = "CURSOR")]
    cursor: Option<String>,
    /// Timeout in milliseconds
    #[arg(long, value_name = "MS")]
    timeout_ms: Option<String>,
    /// Define a metric for this query and backfill it from raw events; a name is generated if you
    /// omit it
    #[arg(
        long,
        value_name = "METRIC",
        num_args = 0..=1,
        default_missing_value = "",
        conflicts_with = "cursor"
    )]
    keep: Option<String>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    server: ServerArgs,
}

pub async fn run(args: QueryArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    if let Some(name) = &args.keep {
        let mut asked = params(&args);
        asked.retain(|(parameter, _)| *parameter != "format");
        return crate::admin::replay::keep(&client, asked, name, args.output.format).await;
    }
    if args.output.format == Format::Csv {
        return csv(&client, &args).await;
    }
    let request = client.request(Method::GET, "/v1/query").query(&params(&args));
    let response = client.send(request).await?;
    if args.output.format == Format::Json {
        let text = response.text().await.map_err(|e| client.transport_error(&e))?;
        return print_text(&format!("{text}\n"));
    }
    let answer: Answer = client.json(response).await?;
    if answer.data.is_empty() {
        eprintln!("no events match");
    } else {
        table(&answer.data, &args).print(Format::Table)?;
    }
    eprintln!("{}", footer(&answer.receipt));
    if answer.cursor.is_some() {
        eprintln!("{}", more(args.limit.as_deref()));
    }
    Ok(())
}

/// Prints the rows exactly as the node wrote them. Users assume that a saved table is complete, so
/// all pages are fetched unless a limit or a cursor was given.
async fn csv(client: &Client, args: &QueryArgs) -> Result<(), CliError> {
    let is_whole = args.limit.is_none() && args.cursor.is_none();
    let mut asked = params(args);
    asked.extend(is_whole.then(|| ("limit", ROWS_MAX.to_string())));
    // A saved table has no receipt that could name archived files.
    asked.extend(args.partial.is_none().then(|| ("partial", "fail".to_owned())));
    let mut is_first = true;
    loop {
        let response = client.send(client.request(Method::GET, "/v1/query").query(&asked)).await?;
        let (cursor, receipt) =
            (header(&response, CURSOR_HEADER), header(&response, RECEIPT_HEADER));
        let page = response.text().await.map_err(|e| client.transport_error(&e))?;
        print_text(if is_first { &page } else { without_header(&page) })?;
        let receipt = receipt.and_then(|text| serde_json::from_str::<Receipt>(&text).ok());
        // Each page has its own receipt: a shard may fail, or a percentile be further off.
        if let Some(receipt) = receipt
            && (!receipt.complete
                || receipt.rounded
                || receipt.sampled < 1.0
                || receipt.other_share > 0.0
                || receipt.lacks_forgotten)
        {
            eprintln!("{}", footer(&receipt));
        }
        let Some(cursor) = cursor else { return Ok(()) };
        if !is_whole {
            eprintln!("there are more rows: raise --limit, or continue with --cursor {cursor}");
            return Ok(());
        }
        asked.retain(|(name, _)| *name != "cursor");
        asked.push(("cursor", cursor));
        is_first = false;
    }
}

fn header(response: &Response, name: &str) -> Option<String> {
    response.headers().get(name)?.to_str().ok().map(str::to_owned)
}

/// Removes the header line of a CSV page. A line break inside quotes does not end the header.
fn without_header(page: &str) -> &str {
    let mut in_quotes = false;
    let end = page.find(|c: char| {
        in_quotes ^= c == '"';
        c == '\n' && !in_quotes
    });
    end.map_or("", |end| &page[end + 1..])
}

/// Explains how to get the rows that are not in the table.
fn more(limit: Option<&str>) -> String {
    let cut = limit.map_or_else(
        || "there are more rows than these".to_owned(),
        |limit| format!("there are more rows than the {limit} asked for"),
    );
    format!(
        "{cut}: raise --limit to see them, or page through them with -o json, which gives the \
         --cursor of the next page"
    )
}

fn params(args: &QueryArgs) -> Vec<(&'static str, String)> {
    let default_range = || args.from.is_none().then(|| "24h".to_owned());
    let single = [
        ("metric", args.metric.clone()),
        ("agg", args.agg.clone()),
        ("formula", args.formula.clone()),
        ("name", args.name.clone()),
        ("unit", args.unit.clone()),
        ("range", args.range.clone().or_else(default_range)),
        ("from", args.from.clone()),
        ("to", args.to.clone()),
        ("step", args.step.clone()),
        ("running", args.running.clone()),
        ("group_by", args.group_by.clone()),
        ("top", args.top.clone()),
        ("order", args.order.clone()),
        ("limit", args.limit.clone()),
        ("tz", args.tz.clone()),
        ("week_start", args.week_start.clone()),
        ("as_of", args.as_of.clone()),
        ("compare", args.compare.clone()),
        ("fill", args.fill.clone()),
        ("partial", args.partial.clone()),
        ("cursor", args.cursor.clone()),
        ("timeout_ms", args.timeout_ms.clone()),
        ("format", (args.output.format == Format::Csv).then(|| "csv".to_owned())),
    ];
    let filters = args.filter.iter().map(|f| ("filter", f.clone()));
    single.into_iter().filter_map(|(name, value)| Some((name, value?))).chain(filters).collect()
}

/// Returns the names that occur in the rows. Names listed in `asked` come first, in that order.
fn ordered<'a, V>(
    asked: Option<&str>,
    present: impl Iterator<Item = &'a BTreeMap<String, V>>,
) -> Vec<String>
where
    V: 'a,
{
    let names: std::collections::BTreeSet<&String> = present.flat_map(BTreeMap::keys).collect();
    let asked: Vec<&str> = asked.unwrap_or_default().split(',').map(str::trim).collect();
    let mut names: Vec<String> = names.into_iter().cloned().collect();
    // The response calls `sum(properties.amount)` just `sum`.
    let is_it = |asked: &str, name: &str| {
        asked == name || asked.split_once('(').is_some_and(|(aggregate, _)| aggregate == name)
    };
    names.sort_by_key(|n| asked.iter().position(|a| is_it(a, n)).unwrap_or(asked.len()));
    names
}

fn table(rows: &[Row], args: &QueryArgs) -> Table {
    let groups = ordered(args.group_by.as_deref(), rows.iter().filter_map(|r| r.group.as_ref()));
    let read = |text: &str| Formula::parse(text, args.name.as_deref(), args.unit.as_deref()).ok();
    let formula = args.formula.as_deref().and_then(read);
    let labels = formula.as_ref().map_or_else(
        || ordered(args.agg.as_deref(), rows.iter().map(|r| &r.values)),
        Formula::labels,
    );
    // The heading of a formula's value includes its unit.
    let own = formula.as_ref().map(Formula::heading);
    let headings: Vec<String> = own
        .into_iter()
        .chain(labels.iter().skip(usize::from(formula.is_some())).cloned())
        .collect();
    let stepped = rows.iter().any(|r| r.time.is_some());
    let compared = rows.iter().any(|r| r.compare.is_some());
    let rounded = rows.iter().any(|r| r.covers.is_some());
    let mut columns: Vec<String> = stepped
        .then(|| "time".to_owned())
        .into_iter()
        .chain(groups.iter().cloned())
        .chain(headings.iter().cloned())
        .collect();
    if compared {
        columns.extend(stepped.then(|| "earlier".to_owned()));
        columns.extend(headings.iter().map(|heading| format!("{heading} (earlier)")));
    }
    if rounded {
        columns.extend(["from", "to"].map(str::to_owned));
    }
    let (mut table, tz) = (Table::new(columns), args.tz.as_deref());
    for row in rows {
        let mut cells: Vec<Value> =
            row.time.iter().filter(|_| stepped).map(|t| Value::from(local_time(t, tz))).collect();
        cells.extend(
            groups
                .iter()
                .map(|g| shown(row.group.as_ref().and_then(|group| group.get(g)?.as_deref()))),
        );
        cells.extend(labels.iter().map(|l| number(row.values.get(l))));
        if compared {
            let earlier = row.compare.as_ref();
            cells.extend(stepped.then(|| {
                Value::from(earlier.and_then(|c| c.time.as_deref()).map(|t| local_time(t, tz)))
            }));
            cells.extend(labels.iter().map(|l| number(earlier.and_then(|c| c.values.get(l)))));
        }
        if rounded {
            let covers = row.covers.as_deref();
            cells.extend(
                [covers.map(|c| c.from.clone()), covers.map(|c| c.to.clone())].map(Value::from),
            );
        }
        table.row(cells);
    }
    table
}

/// Shows an empty string the way it is written in a filter, because a blank cell would be
/// ambiguous.
fn shown(value: Option<&str>) -> Value {
    Value::from(value.map(|text| if text.is_empty() { EMPTY_TEXT } else { text }))
}

/// Formats whole numbers without a fraction, and rounds others for the terminal.
fn number(value: Option<&Option<f64>>) -> Value {
    match value.copied().flatten() {
        None => Value::Null,
        Some(v) if v.fract() == 0.0 && v.abs() < 1e15 => Value::from(v as i64),
        Some(v) if std::io::stdout().is_terminal() && v.abs() < 1e12 => {
            Value::from((v * 1e4).round() / 1e4)
        }
        Some(v) => Value::from(v),
    }
}

/// Summarises the receipt in one line, and one more for each gap.
fn footer(receipt: &Receipt) -> String {
    let mut parts = vec![format!("{} to {}", receipt.from, receipt.to)];
    parts.extend(
        receipt
            .compared
            .iter()
            .map(|earlier| format!("earlier: {} to {}", earlier.from, earlier.to)),
    );
    if receipt.rounded {
        parts.push("ROUNDED: finer windows are no longer kept".to_owned());
    }
    parts.push(receipt.warning().unwrap_or_else(|| "complete".to_owned()));
    if receipt.lacks_forgotten {
        parts.push("without forgotten people".to_owned());
    }
    parts.push(format!("grain {}", receipt.grain));
    for (label, error) in receipt.error.iter().filter(|(_, e)| **e > 0.0) {
        let digits = if *error < 0.001 { 3 } else { 1 };
        parts.push(if *error >= 1.0 {
            format!("{label} ±100 % or more")
        } else {
            format!("{label} ±{:.digits$} %", error * 100.0)
        });
    }
    if receipt.sampled < 1.0 {
        parts.push(format!("{} % sampled", (receipt.sampled * 1e6).round() / 1e4));
    }
    if receipt.other_share >= 0.001 {
        parts.push(format!("{:.1} % in __other__", receipt.other_share * 100.0));
    } else if receipt.other_share > 0.0 {
        parts.push("< 0.1 % in __other__".to_owned());
    }
    match (&receipt.watermark, &receipt.late_open) {
        (Some(watermark), None) => {
            parts.push(format!("final up to {watermark}, unless late events come"))
        }
        (Some(watermark), Some(LateOpen { windows, oldest })) => {
            let minutes =
                if *windows == 1 { "1 minute".to_owned() } else { format!("{windows} minutes") };
            parts.push(format!(
                "final up to {watermark}, but for {minutes} from {oldest} on that late events are \
                 still added to"
            ));
        }
        (None, _) => {}
    }
    parts.push(format!("{} ms", receipt.took_ms));
    let gaps = receipt.archived.iter().map(|gap| {
        let (from, to) = (rfc3339(gap.from_ms), rfc3339(gap.to_ms));
        let which = match gap.files {
            1 => "to bring it back".to_owned(),
            files => format!("to bring back the first of {files} files"),
        };
        format!("\narchived from {from} to {to}; {which}: {}", gap.restore)
    });
    let uncounted = receipt.uncounted.iter().map(|Uncounted { metric, from, to, backfill }| {
        format!("\n`{metric}` lacks events from {from} to {to}; to count those kept: {backfill}")
    });
    let lost = receipt.lost.iter().map(|lost| format!("\n{}", lost.warning()));
    std::iter::once(parts.join(" · ")).chain(gaps).chain(uncounted).chain(lost).collect()
}

#[cfg(test)]
mod tests;
