//! The stored state of a rule: its incidents, and who was notified. The cluster stores it, so that
//! any node can continue.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::cause::Cause;
use super::condition::Finding;
use super::rule::{Rule, Severity, Unknown};
use super::{Group, IncompleteLook, Terms};
use crate::time::MINUTE_MS;

/// Maximum number and total size in bytes of JSON of the groups that an incident stores
/// individually. Further groups are only counted.
const GROUPS_MAX: usize = 100;
const GROUPS_BYTES_MAX: usize = 16 << 10;
/// Maximum number of past incidents that a rule keeps, and of groups kept for each.
const PAST_MAX: usize = 20;
const PAST_GROUPS_MAX: usize = 5;
/// Minimum interval between messages about more groups joining an incident.
const MORE_EVERY_MS: i64 = 5 * MINUTE_MS;
/// Maximum length of the reason why a rule cannot be judged, in characters.
const WHY_CHARS_MAX: usize = 300;
/// Minimum time for which data must be missing before anybody is alerted. Shorter gaps are normal
/// when nodes restart or shards change their leader.
const UNKNOWN_MS_MIN: i64 = 5 * MINUTE_MS;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Standing {
    /// The owner of the state. Ids of incidents are derived from it.
    #[serde(default)]
    pub of: String,
    /// End of the last judged minute when this state was stored, UTC milliseconds.
    #[serde(default)]
    pub judged_ms: i64,
    /// When the condition began to hold for some group, if it has not yet held long enough for an
    /// incident.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_since_ms: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unjudged: Option<Unjudged>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<Incident>,
    /// The limit for the condition `unusual`, once it has been determined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<f64>,
    /// Past incidents, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past: Vec<Incident>,
}

/// Describes why a rule cannot be evaluated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unjudged {
    pub since_ms: i64,
    /// A readable reason.
    pub why: String,
    /// Whether the reason is only that there is not enough past data yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_young: bool,
    /// Whether the rule waited for uncounted time when its data was last read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_uncounted: bool,
    /// When there will be enough data. `None` if there were no events at all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<i64>,
}

/// An incident lasts from when the condition holds for some group until it holds for none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Incident {
    pub id: String,
    pub from_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_ms: Option<i64>,
    pub groups: Vec<Affected>,
    /// Largest number of affected groups that were not stored individually.
    #[serde(default)]
    pub more: u32,
    /// `None` if nobody was notified, because the incident is older than the rule or silenced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub told: Option<Told>,
    /// Set if the incident is that the rule could not be evaluated. Contains the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown: Option<String>,
    /// The cause, if somebody requested a search for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// Current number of affected groups that are not stored individually.
    #[serde(skip)]
    pub(super) beyond: u32,
}

/// A group of an incident. A rule without `group_by` has a single one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Affected {
    pub group: Group,
    pub from_ms: i64,
    /// Equal to `from_ms`, unless the group has rejoined the incident; then it is the time when it
    /// did so.
    #[serde(default)]
    pub since_ms: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_ms: Option<i64>,
    /// The worst value so far, and what was expected at that time.
    #[serde(default)]
    pub value: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<f64>,
    /// Whether the group has joined since the last message, or was silenced then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_untold: bool,
}

/// Who was notified about an incident.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    pub at_ms: i64,
    /// Names of the notified channels. They are also told about the end, even if the rule has
    /// changed by then.
    pub to: Vec<String>,
    /// Number of messages so far.
    pub messages: u32,
    /// Number of groups that the recipients know to be affected, without silenced ones.
    pub groups: usize,
    /// Whether the end was reported.
    #[serde(default)]
    pub is_over: bool,
    /// Severity of the last message to each channel.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub severities: BTreeMap<String, Severity>,
}

impl Incident {
    /// Number of groups that were ever part of the incident, as far as they were counted.
    pub fn group_count(&self) -> usize {
        self.groups.len() + self.more as usize
    }

    fn is_over(&self) -> bool {
        self.beyond == 0 && self.groups.iter().all(|affected| affected.to_ms.is_some())
    }

    fn has_room_for(&self, group: &Group) -> bool {
        let held: usize = self.groups.iter().map(|affected| bytes(&affected.group)).sum();
        self.groups.len() < GROUPS_MAX && held + bytes(group) <= GROUPS_BYTES_MAX
    }
}

fn bytes(group: &Group) -> usize {
    let text = |text: &String| -> usize {
        let escaped = |byte| match byte {
            ..b' ' => r"\u0000".len(),
            b'"' | b'\\' => 2,
            _ => 1,
        };
        text.bytes().map(escaped).sum()
    };
    group.iter().map(|(name, value)| text(name) + value.as_ref().map_or(0, text)).sum()
}

impl Standing {
    /// The state of a rule that was never judged.
    pub fn new(of: impl Into<String>) -> Self {
        Self { of: of.into(), ..Self::default() }
    }

    fn listed(&mut self, group: &Group) -> Option<&mut Affected> {
        self.open.as_mut()?.groups.iter_mut().find(|affected| affected.group == *group)
    }

    pub(super) fn begins(&mut self, group: &Group, since_ms: i64, finding: Finding) {
        if let Some(known) = self.listed(group) {
            (known.to_ms, known.since_ms) = (None, since_ms);
            return;
        }
        let of = &self.of;
        let incident = self.open.get_or_insert_with(|| Incident {
            id: format!("{:032x}", xxh3_128(format!("{of}\n{since_ms}").as_bytes())),
            from_ms: since_ms,
            ..Incident::default()
        });
        // Groups that have recovered give up their places.
        while !incident.has_room_for(group)
            && let Some(ended) = incident.groups.iter().position(|known| known.to_ms.is_some())
        {
            incident.groups.remove(ended);
        }
        if !incident.has_room_for(group) {
            incident.beyond += 1;
            incident.more = incident.more.max(incident.beyond);
            return;
        }
        incident.from_ms = incident.from_ms.min(since_ms);
        let Finding { value, expected, .. } = finding;
        incident.groups.push(Affected {
            group: group.clone(),
            from_ms: since_ms,
            since_ms,
            to_ms: None,
            value,
            expected,
            is_untold: true,
        });
    }

    pub(super) fn goes_on(&mut self, terms: &Terms, group: &Group, finding: Finding) {
        let so_far = |known: &Affected| Finding {
            value: known.value,
            expected: known.expected,
            ..Finding::default()
        };
        if let Some(known) =
            self.listed(group).filter(|known| terms.is_further_off(finding, so_far(known)))
        {
            (known.value, known.expected) = (finding.value, finding.expected);
        }
    }

    pub(super) fn ends(&mut self, group: &Group, at_ms: i64) {
        self.recovers(group, at_ms);
        self.closes_if_over(at_ms);
    }

    /// Like [`Self::ends`], but leaves the incident open for other groups of the same minute.
    pub(super) fn recovers(&mut self, group: &Group, at_ms: i64) {
        match self.listed(group) {
            Some(known) => known.to_ms = Some(at_ms),
            None => self
                .open
                .iter_mut()
                .for_each(|incident| incident.beyond = incident.beyond.saturating_sub(1)),
        }
    }

    pub(super) fn closes_if_over(&mut self, at_ms: i64) {
        if let Some(incident) = self.open.take_if(|incident| incident.is_over()) {
            self.past.insert(0, Incident { to_ms: Some(at_ms), ..incident });
        }
    }

    /// Closes the incident, because the rule was deleted.
    pub fn close(&mut self, at_ms: i64) {
        if let Some(mut incident) = self.open.take() {
            incident
                .groups
                .iter_mut()
                .for_each(|affected| affected.to_ms = affected.to_ms.or(Some(at_ms)));
            self.past.insert(0, Incident { to_ms: Some(at_ms), ..incident });
        }
        (self.pending_since_ms, self.unjudged) = (None, None);
    }

    /// Updates a group whose condition is evaluated elsewhere. `holds` says since when the
    /// condition has held, and with which value; `None` if it does not hold any more.
    pub fn follow(&mut self, group: &Group, holds: Option<(i64, f64)>, at_ms: i64) {
        let is_listed = self.listed(group).is_some_and(|known| known.to_ms.is_none());
        match holds {
            Some((since_ms, value)) if !is_listed => {
                self.begins(group, since_ms, Finding { value: Some(value), ..Finding::default() });
            }
            None if is_listed => self.ends(group, at_ms),
            Some(_) | None => {}
        }
    }

    /// Records that the data of the rule could not be read.
    pub fn cannot_be_judged(&mut self, at_ms: i64, why: &str) {
        let why = why.chars().take(WHY_CHARS_MAX).collect();
        let since_ms = self.unknown_since_ms().unwrap_or(at_ms);
        let wait = self.unjudged.as_ref().filter(|unjudged| unjudged.is_uncounted);
        // One failed read must not make an incident of a wait that is nearly over.
        let until_ms = wait
            .and_then(|wait| wait.until_ms)
            .filter(|until_ms| at_ms - until_ms < UNKNOWN_MS_MIN);
        let is_uncounted = wait.is_some();
        self.unjudged = Some(Unjudged { since_ms, why, is_young: false, is_uncounted, until_ms });
    }

    /// Records that the rule reads time that its metric has not counted, or that was lost.
    pub(super) fn waits(
        &mut self,
        IncompleteLook { metric, ends, .. }: &IncompleteLook,
        since_ms: i64,
    ) {
        let why = match metric {
            Some(metric) => format!(
                "`{metric}` lacks events that arrived before it was defined; to count those that \
                 are kept: tallymesh replay --metric {metric}"
            ),
            None => {
                "events may be missing, because data was lost: tallymesh cluster losses".to_owned()
            }
        };
        if let Some(Incident { unknown: Some(said), .. }) = &mut self.open {
            said.clone_from(&why);
        }
        let until_ms = (ends.end < i64::MAX).then_some(ends.end);
        self.unjudged =
            Some(Unjudged { since_ms, why, is_young: true, is_uncounted: true, until_ms });
    }

    /// Since when the rule has been unknown for reasons that somebody can mend. A short history is
    /// not one of them.
    pub(super) fn unknown_since_ms(&self) -> Option<i64> {
        let unjudged = self.unjudged.as_ref()?;
        (!unjudged.is_young || unjudged.is_uncounted).then_some(unjudged.since_ms)
    }

    /// Starts an incident if the rule has `unknown: alert` and could not be judged for a long time.
    /// Does nothing if there already is an incident, because its recipients have been notified.
    pub fn begins_unknown(&mut self, rule: &Rule, at_ms: i64) {
        let (Some(Unjudged { why, until_ms, .. }), Some(since_ms)) =
            (&self.unjudged, self.unknown_since_ms())
        else {
            return;
        };
        // The beginning is part of the id, which must differ from those of earlier incidents.
        let ended_ms =
            self.past.first().and_then(|last| last.to_ms).filter(|to_ms| *to_ms <= at_ms);
        let since_ms = since_ms.max(ended_ms.unwrap_or(i64::MIN));
        let is_nearly_over = until_ms.is_some_and(|until_ms| until_ms - at_ms < UNKNOWN_MS_MIN);
        if rule.unknown == Unknown::Keep
            || is_nearly_over
            || self.open.is_some()
            || at_ms - since_ms < rule.lasts.ms().max(UNKNOWN_MS_MIN)
        {
            return;
        }
        self.open = Some(Incident {
            id: format!(
                "{:032x}",
                xxh3_128(format!("{}\nunknown\n{since_ms}", self.of).as_bytes())
            ),
            from_ms: since_ms,
            groups: vec![Affected { from_ms: since_ms, since_ms, ..Affected::default() }],
            unknown: Some(why.clone()),
            ..Incident::default()
        });
    }

    /// Ends an incident that `begins_unknown` started, because the rule can be judged again.
    pub fn ends_unknown(&mut self, at_ms: i64) {
        if self.open.as_ref().is_some_and(|incident| incident.unknown.is_some()) {
            self.ends(&Group::new(), at_ms);
        }
    }

    /// Undoes [`Self::ends_unknown`] for the incident that was open `before`, unless there has been
    /// another since. Returns whether it did.
    pub(super) fn resumes_unknown(&mut self, rule: &Rule, before: &Self) -> bool {
        let (Some(was), None, Some(last)) = (&before.open, &self.open, self.past.first()) else {
            return false;
        };
        let goes_on = rule.unknown != Unknown::Keep && was.unknown.is_some() && was.id == last.id;
        if goes_on {
            self.past.remove(0);
            self.open = Some(was.clone());
        }
        goes_on
    }

    pub fn incident_mut(&mut self, id: &str) -> Option<&mut Incident> {
        self.open.iter_mut().chain(&mut self.past).find(|incident| incident.id == id)
    }

    /// Serialises the state. If it would exceed the limit, the causes of incidents are dropped,
    /// because they can be determined again, and then the oldest incidents.
    pub fn written(&self, bytes_max: usize) -> Option<String> {
        let text = serde_json::to_string(self).ok()?;
        if text.len() <= bytes_max {
            return Some(text);
        }
        let mut less = self.clone();
        less.open.iter_mut().chain(&mut less.past).for_each(|incident| incident.cause = None);
        loop {
            let text = serde_json::to_string(&less).ok()?;
            if text.len() <= bytes_max || less.past.pop().is_none() {
                return Some(text);
            }
        }
    }

    /// Returns the messages to send now. The beginning and the end of an incident are each reported
    /// once. In between, messages report that more groups have joined, or that the incident
    /// continues. A channel that is added to the rule later is notified of the beginning when it is
    /// added. So is a channel that was reconfigured after refusing a message
    /// ([`Self::forget_told`]). Nothing is reported while an incident is silenced.
    pub fn tell(
        &mut self,
        rule: &Rule,
        at_ms: i64,
        is_silenced: impl Fn(&Group) -> bool,
    ) -> Vec<(Kind, Incident)> {
        let mut news = Vec::new();
        for incident in self.past.iter_mut().rev() {
            if let Some(told) = incident.told.as_mut().filter(|told| !told.is_over) {
                (told.is_over, told.messages) = (true, told.messages + 1);
                news.push((Kind::Over, incident.clone()));
            }
        }
        let Some(incident) = &mut self.open else { return news };
        // Groups that are not stored individually are unknown, so only a silence for all groups
        // covers them.
        let is_due =
            |affected: &Affected| affected.to_ms.is_none() && !is_silenced(&affected.group);
        let is_heard = (incident.beyond > 0 && !is_silenced(&Group::new()))
            || incident.groups.iter().any(is_due);
        // Counting is not enough: a new group may take the place of one that was silenced.
        let has_untold = incident.groups.iter().any(|known| known.is_untold && is_due(known));
        let listed =
            incident.groups.iter().filter(|affected| !is_silenced(&affected.group)).count();
        let groups = listed + incident.more as usize;
        if let Some(told) = incident.told.as_mut().filter(|_| is_heard || listed > 0) {
            // Once only silenced groups keep the incident open, any other one is news again.
            told.groups = if is_heard { told.groups.min(groups) } else { 0 };
        }
        if !is_heard {
            return news;
        }
        let known = incident.told.as_ref().map(|told| told.to.as_slice()).unwrap_or_default();
        // Channels that were not notified yet.
        let new: Vec<String> =
            rule.to.iter().filter(|name| !known.contains(name)).cloned().collect();
        let kind = match &incident.told {
            None => Kind::Begun,
            Some(_) if !new.is_empty() => Kind::Begun,
            Some(told)
                if (has_untold || groups > told.groups) && at_ms - told.at_ms >= MORE_EVERY_MS =>
            {
                Kind::More
            }
            Some(told) if rule.repeat.is_some_and(|repeat| at_ms - told.at_ms >= repeat.ms()) => {
                Kind::Again
            }
            Some(_) => return news,
        };
        let before = incident.told.take().unwrap_or_default();
        let to = [before.to.as_slice(), new.as_slice()].concat();
        let mut told = if kind == Kind::Begun && !before.to.is_empty() {
            // The other channels know about the incident already.
            Told { to, messages: before.messages + 1, ..before }
        } else {
            for affected in incident.groups.iter_mut().filter(|known| !is_silenced(&known.group)) {
                affected.is_untold = false;
            }
            Told { at_ms, to, messages: before.messages + 1, groups, is_over: false, ..before }
        };
        // A channel that was removed from the rule only learns of the end.
        let heard = if kind == Kind::Begun { new } else { rule.to.clone() };
        told.severities.extend(heard.iter().map(|channel| (channel.clone(), rule.severity)));
        incident.told = Some(told.clone());
        let mut shown = Incident { told: Some(Told { to: heard, ..told }), ..incident.clone() };
        if listed > 0 {
            shown.groups.retain(|affected| !is_silenced(&affected.group));
        }
        news.push((kind, shown));
        news
    }

    /// Marks some channels as not notified about the current incident.
    pub fn forget_told(&mut self, is_untold: impl Fn(&Incident, &str) -> bool) {
        let Some(incident) = &mut self.open else { return };
        let Some(told) = &incident.told else { return };
        let to = told.to.iter().filter(|channel| !is_untold(incident, channel)).cloned().collect();
        incident.told = Some(Told { to, ..told.clone() });
    }

    /// Records that another system takes over the notifications for the existing incidents.
    pub fn told_elsewhere(&mut self) {
        self.open.iter_mut().for_each(|incident| incident.told = None);
        self.past
            .iter_mut()
            .filter_map(|incident| incident.told.as_mut())
            .for_each(|told| told.is_over = true);
    }

    /// Whether the state has changed enough to be stored. Values that change all the time are
    /// ignored, and are stored together with the next real change.
    pub fn differs(&self, before: &Self) -> bool {
        let lasting = |standing: &Self| {
            let mut lasting = Self { judged_ms: 0, ..standing.clone() };
            if let Some(incident) = &mut lasting.open {
                (incident.beyond, incident.more) = (0, 0);
                incident
                    .groups
                    .iter_mut()
                    .for_each(|affected| (affected.value, affected.expected) = (None, None));
            }
            lasting
        };
        lasting(self) != lasting(before)
    }

    /// Drops the oldest past incidents beyond the limits.
    pub fn forget_the_oldest(&mut self) {
        self.past.truncate(PAST_MAX);
        for incident in &mut self.past {
            let cut = incident.groups.len().saturating_sub(PAST_GROUPS_MAX);
            incident.groups.truncate(PAST_GROUPS_MAX);
            incident.more += cut as u32;
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Begun,
    /// More groups have joined the incident.
    More,
    /// Reminder that the incident continues.
    Again,
    Over,
    /// A test message for a channel.
    Test,
}
