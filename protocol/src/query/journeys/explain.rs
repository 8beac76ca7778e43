//! Explains why people got no further in a funnel, and lists their events.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tallymesh_journeys::funnel::{End, Found, Order, Walker, Why};
use tallymesh_journeys::{Link, People, Row, Stop, Tally, person_of, users_of};
use utoipa::ToSchema;

use super::duration::spoken;
use super::funnel::{FunnelQuery, PreparedFunnel};
use super::gather::{Gathering, Kind, Named, Others, ShardRowsQuery};
use super::receipt::JourneyReceipt;
use super::steps::Step;
use super::{bad, choice, take};
use crate::error::Problem;
use crate::hash::IdentityKeys;
use crate::time::{SECOND_MS, rfc3339};

/// Parameters that this query accepts in addition to those of a funnel.
pub(super) const OWN: [&str; 4] = ["user", "at", "state", "limit"];
/// Maximum number of people in an answer.
pub const EXPLAINED_MAX: usize = 100;
const EXPLAINED_DEFAULT: usize = 20;
/// Maximum number of events that are shown for one person, besides those on the person's path
/// through the funnel.
const EVENTS_MAX: usize = 200;
const USER_BYTES_MAX: usize = 1_024;
/// Maximum number of devices and sessions that are looked up for one person. No real person has
/// more; that would be a script, or an id that many people share.
const IDS_MAX: usize = 1_000;

/// How people left a funnel at a step. `reached`: they came to the step, or further. `dropped`:
/// they did not come, and their time is over. `open`: they may still come. `excluded`: an excluded
/// event came in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum EndState {
    /// They came to the step, or further.
    Reached,
    Dropped,
    Open,
    Excluded,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Who {
    /// One person, identified by `user_id`, `anonymous_id` or `session_id`.
    Person(String),
    /// The people who have this state at step `at` (counted from 1), most recent entrants first.
    Those { at: usize, state: EndState, limit: usize },
}

#[derive(Clone, Debug, PartialEq)]
pub struct ExplainQuery {
    pub funnel: FunnelQuery,
    pub who: Who,
}

/// Prints the query as a URL path with its query string.
impl std::fmt::Display for ExplainQuery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "/v1/funnel/explain?{}", self.funnel)
    }
}

impl ExplainQuery {
    /// Parses the parameters of a funnel, and those that select the people to explain: `user`, or
    /// `at`, `state` and `limit`.
    ///
    /// # Errors
    /// As [`FunnelQuery::parse`].
    pub fn parse(mut pairs: Vec<(String, String)>) -> Result<Self, Problem> {
        let funnel = FunnelQuery::parse_with(
            pairs.iter().filter(|(name, _)| !OWN.contains(&name.as_str())).cloned().collect(),
            &OWN,
        )?;
        let states = [
            ("reached", EndState::Reached),
            ("dropped", EndState::Dropped),
            ("open", EndState::Open),
            ("excluded", EndState::Excluded),
        ];
        let state =
            choice("state", take(&mut pairs, "state")?, &states)?.unwrap_or(EndState::Dropped);
        let mut number = |name: &str, max: usize| -> Result<Option<usize>, Problem> {
            let Some(text) = take(&mut pairs, name)? else { return Ok(None) };
            let number = text.parse().ok().filter(|number| (1..=max).contains(number));
            number.map(Some).ok_or_else(|| {
                bad(name, format!("`{name}={text}` must be a whole number from 1 to {max}"))
                    .limit(max as u64)
            })
        };
        let (at, limit) = (
            number("at", funnel.steps.len())?,
            number("limit", EXPLAINED_MAX)?.unwrap_or(EXPLAINED_DEFAULT),
        );
        let who = match (take(&mut pairs, "user")?, at) {
            (Some(id), None) if id.len() <= USER_BYTES_MAX => Who::Person(id),
            (Some(_), None) => {
                return Err(bad("user", format!("`user` is over {USER_BYTES_MAX} bytes long"))
                    .limit(USER_BYTES_MAX as u64));
            }
            (None, Some(at)) => Who::Those { at, state, limit },
            (None, None) => {
                return Err(bad(
                    "user",
                    "name a person with `user=ada`, or use `at=2&state=dropped` for those who did \
                     not reach the second step",
                ));
            }
            (Some(_), Some(_)) => {
                return Err(bad(
                    "at",
                    "name one person with `user`, or those at a step with `at`, not both",
                ));
            }
        };
        Ok(Self { funnel, who })
    }
}

impl Who {
    /// Whether the query selects a person with this funnel outcome.
    fn has(&self, found: Found) -> bool {
        let Self::Those { at, state, .. } = self else { return false };
        let ends = |end| found.reached + 1 == *at && found.end == end;
        match state {
            EndState::Reached => found.reached >= *at,
            EndState::Dropped => ends(End::Dropped),
            EndState::Open => ends(End::Open),
            EndState::Excluded => ends(End::Excluded),
        }
    }

    /// The attempt of a person to explain, and its rows. Where entries or sessions are counted, it
    /// is the last one with the requested outcome, or else the last of those that led furthest.
    fn attempt(&self, walker: &mut Walker<'_>, rows: &[Row]) -> Option<(Found, Vec<u32>)> {
        let rank = |found: Found| if self.has(found) { usize::MAX } else { found.reached };
        let mut best: Option<(Found, Vec<u32>)> = None;
        walker.each(rows, &mut |found, way| {
            if best.as_ref().is_none_or(|(best, _)| rank(found) >= rank(*best)) {
                best = Some((found, way.to_vec()));
            }
        });
        best
    }

    /// Returns the requested people, most recent entrants first. `None` if the query was cancelled.
    pub fn among(
        &self,
        prepared: &PreparedFunnel,
        people: &People,
        should_stop: Stop<'_>,
    ) -> Option<Vec<u64>> {
        let Self::Those { limit, .. } = self else { return Some(Vec::new()) };
        let none = || Last {
            who: self,
            limit: *limit,
            walker: Walker::new(&prepared.funnel),
            people: BTreeSet::new(),
        };
        let last = people.count(none, should_stop)?;
        Some(last.people.into_iter().rev().map(|(_, person)| person).collect())
    }
}

/// The people who entered the funnel most recently, sorted by entry time. Holds at most `limit` of
/// them.
struct Last<'p> {
    who: &'p Who,
    limit: usize,
    walker: Walker<'p>,
    people: BTreeSet<(i64, u64)>,
}

impl Last<'_> {
    fn put(&mut self, found: (i64, u64)) {
        self.people.insert(found);
        if self.people.len() > self.limit {
            self.people.pop_first();
        }
    }
}

impl Tally for Last<'_> {
    fn add(&mut self, rows: &[Row]) {
        let mut entry_ms = None;
        self.walker.each(rows, &mut |found, _| {
            entry_ms = entry_ms.max(self.who.has(found).then_some(found.entry_ms));
        });
        if let Some(entry_ms) = entry_ms {
            self.put((entry_ms, rows[0].person));
        }
    }

    fn merge(&mut self, other: Self) {
        other.people.into_iter().for_each(|found| self.put(found));
    }
}

/// Hashes of all ids of some people, including those from before they logged in.
pub fn ids_of(people: &BTreeSet<u64>, links: &[Link]) -> BTreeSet<u64> {
    let mut all = people.clone();
    all.extend(links.iter().filter(|link| people.contains(&link.id)).map(|link| link.user));
    let users = all.clone();
    let mut found: BTreeMap<u64, usize> = BTreeMap::new();
    for link in links.iter().filter(|link| users.contains(&link.user)) {
        let found = found.entry(link.user).or_default();
        if *found < IDS_MAX {
            *found += usize::from(all.insert(link.id));
        }
    }
    all
}

/// Returns the people whom the ids belong to, if they have events. Somebody who later logged in on
/// the same device counts as a different person.
pub fn found_of(ids: &BTreeSet<u64>, people: &People, links: &[Link]) -> Vec<u64> {
    let users = users_of(links.iter().copied());
    let found: BTreeSet<u64> =
        ids.iter().map(|id| users.get(id).map_or(*id, |(_, user)| *user)).collect();
    found.into_iter().filter(|person| !people.of(*person).is_empty()).collect()
}

/// Returns the hashes of an id as a user id, a device id and a session id.
pub fn hashes_of(id: &str, keys: &IdentityKeys) -> BTreeSet<u64> {
    BTreeSet::from([keys.user(id), keys.anonymous(id), keys.session(id)].map(person_of))
}

impl PreparedFunnel {
    /// Returns the same query for these people only, with event names and the people's ids. It asks
    /// for all their events, because the next event often explains why somebody got no further.
    pub fn of_people(&self, people: BTreeSet<u64>) -> ShardRowsQuery {
        let mut asked = ShardRowsQuery {
            groups: vec!["event".to_owned()],
            others: Others::All,
            people: Some(people),
            ..self.asked.clone()
        };
        // In a strict funnel, events that the filters reject would interrupt the sequence of steps.
        if self.funnel.order != Order::Strict {
            asked.keep_unmatched();
        }
        asked
    }
}

/// The person's ids. Unknown ids are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PersonIds {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub user_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub anonymous_id: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub session_id: Option<String>,
}

/// One of the person's events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedEvent {
    /// Event time.
    #[schema(format = DateTime)]
    pub timestamp: String,
    /// Name of the event.
    pub event: String,
    /// The funnel step that the event completed, starting at 1. Null if it did not complete a step.
    #[schema(required)]
    pub step: Option<usize>,
}

/// A person's outcome in the funnel. `never_entered`: they did not complete the first step within
/// the range. `converted`: they reached the last step. `open`: they still have time for the next
/// step. `excluded`: an excluded event occurred between steps. `dropped`: they did not complete the
/// next step in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PersonState {
    /// There was no first step within the range.
    NeverEntered,
    Converted,
    Open,
    Excluded,
    Dropped,
}

/// How far one person got in a funnel, and why they stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Explanation {
    /// The person's ids.
    pub person: PersonIds,
    /// Number of steps that the person reached.
    pub reached: usize,
    /// The person's outcome in the funnel.
    pub state: PersonState,
    /// Human-readable explanation of why the person got no further.
    pub why: String,
    /// The person's events that are relevant to the funnel, in chronological order.
    pub events: Vec<ExplainedEvent>,
}

/// People and their progress through a funnel.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Explained {
    /// The people, most recent entrants first.
    pub data: Vec<Explanation>,
    pub receipt: JourneyReceipt,
}

impl ExplainQuery {
    /// Builds the explanation. `order` lists the requested people in output order. `gathered`
    /// contains only these people, with event names as groups.
    pub fn explain(
        &self,
        prepared: &PreparedFunnel,
        people: &People,
        order: &[u64],
        gathered: &Gathering,
    ) -> Vec<Explanation> {
        let users = users_of(gathered.found.links.iter().copied());
        let mut ids: BTreeMap<u64, PersonIds> = BTreeMap::new();
        for Named { hash, kind, id } in &gathered.found.names {
            let ids = ids.entry(users.get(hash).map_or(*hash, |(_, user)| *user)).or_default();
            let place = match kind {
                Kind::User => &mut ids.user_id,
                Kind::Anonymous => &mut ids.anonymous_id,
                Kind::Session => &mut ids.session_id,
            };
            place.get_or_insert_with(|| id.clone());
        }
        let mut walker = Walker::new(&prepared.funnel);
        let mut one = |person: &u64| {
            let rows = &people.of(*person)[..];
            let name = |row: &Row| {
                gathered
                    .group(row.context)
                    .and_then(|group| group.first().cloned()?)
                    .unwrap_or_default()
            };
            let (found, way) = self.who.attempt(&mut walker, rows).unzip();
            let way = way.as_deref().unwrap_or_default();
            let (state, why) = match found {
                None => (PersonState::NeverEntered, self.never_entered(rows)),
                Some(found) => {
                    (state_of(found.end), self.sentence(prepared, rows, found, way, &name))
                }
            };
            let is_strict = prepared.funnel.order == Order::Strict;
            let asked: Vec<(usize, &Row)> =
                rows.iter().enumerate().filter(|(_, row)| row.fits != 0 || is_strict).collect();
            let event = |(_, (at, row)): (usize, (usize, &Row))| ExplainedEvent {
                timestamp: rfc3339(row.time_ms),
                event: name(row),
                step: way.iter().position(|of_way| *of_way as usize == at).map(|step| step + 1),
            };
            // If there are many events, show only those on the path through the funnel and the most
            // recent ones.
            let is_told = |(place, (at, _)): &(usize, (usize, &Row))| {
                way.contains(&(*at as u32)) || place + EVENTS_MAX >= asked.len()
            };
            Explanation {
                person: ids.get(person).cloned().unwrap_or_default(),
                reached: found.map_or(0, |found| found.reached),
                state,
                why,
                events: asked.iter().copied().enumerate().filter(is_told).map(event).collect(),
            }
        };
        order.iter().map(&mut one).collect()
    }

    fn never_entered(&self, rows: &[Row]) -> String {
        let first = self.funnel.steps[0].full_name();
        let is_outside = rows.iter().any(|row| row.has(0));
        let place = if is_outside { "within the range of the question" } else { "in this time" };
        format!("There is no `{first}` of theirs {place}.")
    }

    fn sentence(
        &self,
        prepared: &PreparedFunnel,
        rows: &[Row],
        found: Found,
        way: &[u32],
        name: &dyn Fn(&Row) -> String,
    ) -> String {
        let funnel = &prepared.funnel;
        let at = |row: u32| &rows[row as usize];
        let first = way.first().map(|row| name(at(*row))).unwrap_or_default();
        let last = way.last().map(|row| name(at(*row))).unwrap_or_default();
        let last_ms = way.last().map_or(found.entry_ms, |row| at(*row).time_ms);
        let steps = self.funnel.steps.iter().enumerate();
        let is_next = |step: usize| match funnel.order {
            Order::Any => !way.iter().any(|row| at(*row).has(step)),
            Order::Ordered | Order::Strict => step == found.reached,
        };
        let wanted: Vec<&Step> = steps.filter(|(at, _)| is_next(*at)).map(|(_, of)| of).collect();
        let names: Vec<String> = wanted.iter().map(|of| format!("`{}`", of.full_name())).collect();
        let next = if names.is_empty() { "Another step".to_owned() } else { names.join(" or ") };
        match Why::of(funnel, rows, found, way) {
            Why::Converted => format!(
                "All {} steps within {}.",
                funnel.steps,
                spoken((last_ms - found.entry_ms).max(0))
            ),
            Why::Open { until_ms } => {
                format!("{next} has not come yet, and counts until {}.", rfc3339(until_ms))
            }
            Why::Missing => {
                // Only the time up to the end of the last window was read.
                let (missing, nothing) = if prepared.asked.to_ms >= funnel.settled_ms {
                    (format!("{next} never came after `{last}`."), "Nothing else came, either.")
                } else {
                    let window = spoken(funnel.window_ms);
                    let missing = format!("{next} did not come within {window} of `{first}`.");
                    (missing, "Nothing else came in that time, either.")
                };
                // A strict funnel does not see events that the filters reject.
                if funnel.order == Order::Strict && !prepared.asked.filters.is_empty() {
                    return format!("{missing} Only events that match the filters were looked at.");
                }
                let Some(row) = way.last().and_then(|row| rows.get(*row as usize + 1)) else {
                    return format!("{missing} {nothing}");
                };
                let (came, later) = (name(row), spoken((row.time_ms - last_ms).max(SECOND_MS)));
                let is_wanted = wanted.iter().flat_map(|of| &of.events).any(|of| of.name == came);
                let but = if is_wanted { ", but it does not match the filters" } else { "" };
                format!("{missing} Next was `{came}`, {later} later{but}.")
            }
            Why::Before { row } => {
                let before_ms = (last_ms - rows[row].time_ms).max(0);
                format!(
                    "`{}` came {} before `{last}`, and not after it.",
                    name(&rows[row]),
                    spoken(before_ms)
                )
            }
            Why::TooLate { row, after_ms } => {
                let window = spoken(funnel.window_ms);
                format!(
                    "`{}` came {} after `{first}`; the window is {window}.",
                    name(&rows[row]),
                    spoken(after_ms)
                )
            }
            Why::StepTooLate { row, after_ms } => {
                let window =
                    funnel.step_windows_ms.get(found.reached - 1).copied().unwrap_or_default();
                format!(
                    "`{}` came {} after `{last}`; it has to come within {}.",
                    name(&rows[row]),
                    spoken(after_ms),
                    spoken(window)
                )
            }
            Why::OtherVisit { row } => format!("`{}` came in a later visit.", name(&rows[row])),
            Why::Between { row, by } => {
                format!("`{}` came between `{last}` and `{}`.", name(&rows[by]), name(&rows[row]))
            }
            Why::NoWay => format!(
                "Each step is there, but no way leads through them within {}.",
                spoken(funnel.window_ms)
            ),
        }
    }
}

const fn state_of(end: End) -> PersonState {
    match end {
        End::Converted => PersonState::Converted,
        End::Open => PersonState::Open,
        End::Excluded => PersonState::Excluded,
        End::Dropped => PersonState::Dropped,
    }
}
