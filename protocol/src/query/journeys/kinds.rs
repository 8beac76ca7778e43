//! Evaluates the filters and groups of a query once for each kind of event, instead of once per
//! event. Events are of the same kind if they have the same name, and the same values in the
//! default dimensions and in the properties that the query uses.

use std::collections::BTreeSet;

use hashbrown::HashMap;
use tallymesh_journeys::Meaning;

use super::gather::{Others, ShardRowsQuery};
use crate::cardinality::OTHER;
use crate::definition::FieldRef;
use crate::event::parse::bounded;
use crate::filter::Filter;
use crate::key::{DEFAULT_DIMENSIONS, KeyView};
use crate::limits::{EVENTS_GROUPS_MAX, JOURNEY_GROUPS_BYTES_MAX};
use crate::query::GroupKey;
use crate::query::events::passes_whole;

/// Maximum number of properties that can distinguish kinds. Queries that need more read events one
/// by one.
const PROPERTIES_MAX: usize = 3;

/// The values that all events of a kind share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KindSaid {
    pub name: String,
    /// The [default dimensions](DEFAULT_DIMENSIONS), and then the properties that distinguish
    /// kinds. Properties are whole, however long, because filters may look at any part of them.
    pub texts: Vec<Option<String>>,
    /// Whether the properties were too long to be stored.
    pub is_cut: bool,
}

/// The result of evaluating a query for each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meant {
    /// The result for each kind. A group is given by its index in `groups`, plus 1.
    pub meanings: Vec<Meaning>,
    pub groups: Vec<GroupKey>,
    /// Whether the query needs properties that were not stored.
    pub is_cut: bool,
    /// Whether there were too many groups, so that some have become `__other__`.
    pub has_overflowed: bool,
}

/// Index of a value in the `texts` of a kind, or `None` for the event name.
type Place = Option<usize>;

fn place(name: &str, properties: &[String]) -> Place {
    match FieldRef::parse(name) {
        FieldRef::Event => None,
        FieldRef::Source => Some(0),
        FieldRef::DeviceType => Some(1),
        FieldRef::CountryCode => Some(2),
        FieldRef::Property(name) | FieldRef::Profile(name) => Some(
            DEFAULT_DIMENSIONS.len()
                + properties.iter().position(|own| *own == name).unwrap_or(properties.len()),
        ),
        // Kinds do not have these fields. Queries that need them read events one by one.
        FieldRef::SessionId
        | FieldRef::UserId
        | FieldRef::AnonymousId
        | FieldRef::Value
        | FieldRef::SchemaVersion => Some(usize::MAX),
    }
}

impl KindSaid {
    /// The kind of the events with a home key.
    pub fn of_key(key: &KeyView<'_>) -> Self {
        let texts = key.dimensions().map(|text| text.map(str::to_owned)).collect();
        Self { name: key.metric.to_owned(), texts, is_cut: false }
    }

    fn text(&self, place: Place) -> Option<&str> {
        place.map_or(Some(&self.name), |at| self.texts.get(at)?.as_deref())
    }

    fn passes(&self, filters: &[(Place, Filter)]) -> bool {
        filters.iter().all(|(place, filter)| passes_whole(filter, self.text(*place)))
    }
}

impl ShardRowsQuery {
    /// Whether stored rows have all that the query needs: names and default dimensions.
    pub fn fits_stored_rows(&self) -> bool {
        self.properties().is_some_and(|properties| properties.is_empty())
    }

    /// Returns the sorted properties by which event kinds must be distinguished for this query.
    /// `None` if the query needs data that kinds do not have.
    pub fn properties(&self) -> Option<Vec<String>> {
        if self.people.is_some() || self.is_by_session {
            return None;
        }
        let filters = self
            .patterns
            .iter()
            .flat_map(|pattern| &pattern.filters)
            .chain(&self.filters)
            .map(|filter| &filter.dimension);
        let mut properties = BTreeSet::new();
        for name in filters.chain(&self.groups) {
            match FieldRef::parse(name) {
                FieldRef::Event
                | FieldRef::Source
                | FieldRef::DeviceType
                | FieldRef::CountryCode => {}
                FieldRef::Property(name) | FieldRef::Profile(name) => {
                    properties.insert(name);
                }
                FieldRef::SessionId
                | FieldRef::UserId
                | FieldRef::AnonymousId
                | FieldRef::Value
                | FieldRef::SchemaVersion => return None,
            }
        }
        (properties.len() <= PROPERTIES_MAX).then(|| properties.into_iter().collect())
    }

    /// Evaluates the query for each kind. `properties` are those that distinguish the kinds.
    pub fn meant(&self, kinds: &[KindSaid], properties: &[String]) -> Meant {
        let placed = |filters: &[Filter]| -> Vec<(Place, Filter)> {
            filters
                .iter()
                .map(|filter| (place(&filter.dimension, properties), filter.clone()))
                .collect()
        };
        let all = placed(&self.filters);
        let own: Vec<Vec<(Place, Filter)>> =
            self.patterns.iter().map(|pattern| placed(&pattern.filters)).collect();
        let groups_at: Vec<Place> =
            self.groups.iter().map(|name| place(name, properties)).collect();
        let (mut meant, mut numbers) = (Meant::default(), GroupNumbers::default());
        for kind in kinds {
            let has_name = |names: &Option<BTreeSet<String>>| {
                names.as_ref().is_none_or(|names| names.contains(&kind.name))
            };
            let is_about = self.others != Others::None
                || self.patterns.iter().any(|pattern| has_name(&pattern.names));
            meant.is_cut |= kind.is_cut && is_about && !properties.is_empty();
            let meaning = (is_about && kind.passes(&all)).then(|| {
                let own =
                    self.patterns.iter().zip(&own).filter(|(pattern, filters)| {
                        has_name(&pattern.names) && kind.passes(filters)
                    });
                let fits = own.fold(0, |fits, (pattern, _)| fits | 1 << pattern.bit);
                let texts = || groups_at.iter().map(|place| kind.text(*place));
                let is_wanted = fits != 0 || self.others != Others::None;
                let context = if is_wanted && texts().any(|text| text.is_some()) {
                    let owned = |text: &str| bounded(text.into()).into_owned();
                    numbers.of(&mut meant, texts().map(|text| text.map(owned)).collect())
                } else {
                    0
                };
                (fits, context)
            });
            let is_wanted = |(fits, context): &(u32, u32)| match self.others {
                Others::None => *fits != 0,
                Others::Saying => *fits != 0 || *context != 0,
                Others::All => true,
            };
            meant.meanings.push(meaning.filter(is_wanted));
        }
        meant
    }
}

#[derive(Default)]
struct GroupNumbers {
    numbers: HashMap<GroupKey, u32>,
    bytes: usize,
}

impl GroupNumbers {
    /// The number of a group, which is added to `meant` if it is new.
    fn of(&mut self, meant: &mut Meant, mut texts: GroupKey) -> u32 {
        let is_full =
            self.numbers.len() >= EVENTS_GROUPS_MAX || self.bytes >= JOURNEY_GROUPS_BYTES_MAX;
        if is_full && !self.numbers.contains_key(&texts) {
            meant.has_overflowed = true;
            texts.fill(Some(OTHER.to_owned()));
        }
        *self.numbers.entry(texts).or_insert_with_key(|texts| {
            self.bytes += texts.iter().flatten().map(String::len).sum::<usize>();
            meant.groups.push(texts.clone());
            meant.groups.len() as u32
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::journeys::gather::Pattern;

    #[test]
    fn a_kind_of_event_matches_like_each_of_its_events() {
        let kind = |name: &str, texts: [Option<&str>; 4]| KindSaid {
            name: name.to_owned(),
            texts: texts.map(|text| text.map(str::to_owned)).to_vec(),
            is_cut: false,
        };
        let kinds = [
            kind("view", [Some("web"), None, Some("DE"), Some("/a")]),
            kind("view", [Some("web"), None, Some("DE"), Some("/b")]),
            kind("view", [Some("app"), None, None, Some("/a")]),
            kind("buy", [Some("web"), None, None, None]),
            kind("other", [Some("web"), None, Some("DE"), None]),
        ];
        let filter = |text: &str| Filter::parse(text).expect(text);
        let pattern = |bit, name: &str, filters| Pattern {
            bit,
            names: Some([name.to_owned()].into()),
            filters,
        };
        let mut asked = ShardRowsQuery {
            patterns: vec![
                pattern(0, "view", vec![filter("page:/a")]),
                pattern(1, "buy", Vec::new()),
            ],
            groups: vec!["country".to_owned()],
            ..ShardRowsQuery::default()
        };
        let properties = asked.properties().expect("kinds say it");
        assert_eq!(properties, ["page"]);
        let of = |asked: &ShardRowsQuery| asked.meant(&kinds, &properties).meanings;
        assert_eq!(of(&asked), [Some((1, 1)), None, Some((1, 0)), Some((2, 0)), None]);
        asked.others = Others::Saying;
        assert_eq!(
            of(&asked),
            [Some((1, 1)), Some((0, 1)), Some((1, 0)), Some((2, 0)), Some((0, 1))]
        );
        asked.filters = vec![filter("source:web")];
        assert_eq!(of(&asked), [Some((1, 1)), Some((0, 1)), None, Some((2, 0)), Some((0, 1))]);
        asked.filters = vec![filter("user_id:ada")];
        assert_eq!(asked.properties(), None, "events of a kind are of many people");
    }
}
