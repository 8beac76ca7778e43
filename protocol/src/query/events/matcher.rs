//! Decides whether a raw event matches a query, by its name, fields and properties.

use std::borrow::Cow;

use super::ShardEventsQuery;
use super::search::Search;
use crate::cardinality::OTHER;
use crate::definition::FieldRef;
use crate::event::Event;
use crate::event::parse::{PropertyNames, PropertyReader, bounded, field_text};
use crate::filter::Filter;
use crate::key::{KeyView, MetricKind};
use crate::limits::DIMENSION_BYTES_MAX;

/// Which text fields of events are needed besides name, time, value and properties. Ids make up
/// most of an event's size, and need not be decoded if nothing reads them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TextsRead {
    /// `event_id` and `schema_version`.
    pub ids: bool,
    /// `user_id` and `anonymous_id`.
    pub people: bool,
    /// `session_id`.
    pub sessions: bool,
    /// `source`, `device_type` and `country_code`.
    pub dimensions: bool,
}

impl TextsRead {
    pub const ALL: Self = Self { ids: true, people: true, sessions: true, dimensions: true };
}

/// All that a matcher looks at. It says the same about events that agree in these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deciding {
    pub name: bool,
    /// `source`, `device_type` and `country_code`.
    pub dimensions: [bool; 3],
    pub properties: Vec<String>,
}

/// Matches many events, one after the other, without allocating for each.
pub struct EventMatcher<'q> {
    asked: &'q ShardEventsQuery,
    filters: Vec<(Field, &'q Filter)>,
    /// Additional fields that are read.
    fields: Vec<Field>,
    /// Names of all properties that are needed, without duplicates.
    properties: PropertyNames,
    reader: PropertyReader,
    search: Option<Search>,
}

/// Where a field of an event is found.
enum Field {
    Known(FieldRef),
    /// Index among the properties that are read.
    Property(usize),
    /// The same, or else the event's own id. Only filters use it; see [`Filter::is_on_event_id`].
    PropertyOrId(usize),
}

impl Field {
    fn of(name: &str, properties: &mut Vec<String>) -> Self {
        match FieldRef::parse(name) {
            FieldRef::Property(name) | FieldRef::Profile(name) => {
                let known = properties.iter().position(|known| *known == name);
                Self::Property(known.unwrap_or_else(|| {
                    properties.push(name);
                    properties.len() - 1
                }))
            }
            known => Self::Known(known),
        }
    }
}

impl<'q> EventMatcher<'q> {
    pub fn new(asked: &'q ShardEventsQuery) -> Self {
        Self::reading(asked, &[])
    }

    /// Creates a matcher that also reads `fields`, for [`Self::text`] and [`Self::number`].
    pub fn reading(asked: &'q ShardEventsQuery, fields: &[&str]) -> Self {
        let mut properties = Vec::new();
        let filters = asked
            .filters
            .iter()
            .map(|filter| match Field::of(&filter.dimension, &mut properties) {
                Field::Property(at) if filter.is_on_event_id() => (Field::PropertyOrId(at), filter),
                field => (field, filter),
            })
            .collect();
        let fields = fields.iter().map(|name| Field::of(name, &mut properties)).collect();
        let search = asked.search.as_deref().map(Search::new);
        let properties = PropertyNames::new(properties);
        Self { asked, filters, fields, properties, reader: PropertyReader::default(), search }
    }

    /// Returns which text fields the matcher needs.
    pub fn texts_read(&self) -> TextsRead {
        if self.search.is_some() {
            return TextsRead::ALL;
        }
        let mut read = TextsRead { people: self.asked.user.is_some(), ..TextsRead::default() };
        for field in self.filters.iter().map(|(field, _)| field).chain(&self.fields) {
            match field {
                Field::Known(FieldRef::SchemaVersion) | Field::PropertyOrId(_) => read.ids = true,
                Field::Known(FieldRef::UserId | FieldRef::AnonymousId) => read.people = true,
                Field::Known(FieldRef::SessionId) => read.sessions = true,
                Field::Known(FieldRef::Source | FieldRef::DeviceType | FieldRef::CountryCode) => {
                    read.dimensions = true
                }
                Field::Known(
                    FieldRef::Event
                    | FieldRef::Value
                    | FieldRef::Property(_)
                    | FieldRef::Profile(_),
                )
                | Field::Property(_) => {}
            }
        }
        read
    }

    /// Returns the names of the properties that the matcher needs; `None` if it may need all.
    pub fn properties_read(&self) -> Option<Vec<String>> {
        self.search.is_none().then(|| self.properties.all().to_vec())
    }

    /// Whether a filter needs properties, so that an event that was stored without them cannot be
    /// judged.
    pub fn filters_by_properties(&self) -> bool {
        self.filters.iter().any(|(field, filter)| match field {
            Field::Known(_) => false,
            Field::Property(_) => true,
            Field::PropertyOrId(_) => filter.values.contains(&None),
        })
    }

    /// Returns what the matcher looks at, or `None` if that includes something that few events
    /// share, such as an id. `number` is the index of a field that is only read with
    /// [`Self::number`]; if that is the event's own value, it is left to the caller.
    pub fn deciding(&self, number: usize) -> Option<Deciding> {
        if self.asked.user.is_some() {
            return None;
        }
        let mut deciding = Deciding { properties: self.properties_read()?, ..Deciding::default() };
        let texts = self.fields.iter().enumerate().filter(|(at, _)| *at != number);
        let filtered = self.filters.iter().map(|(field, _)| field);
        for field in filtered.chain(texts.map(|(_, field)| field)) {
            match field {
                Field::Known(FieldRef::Event) => deciding.name = true,
                Field::Known(FieldRef::Source) => deciding.dimensions[0] = true,
                Field::Known(FieldRef::DeviceType) => deciding.dimensions[1] = true,
                Field::Known(FieldRef::CountryCode) => deciding.dimensions[2] = true,
                Field::Known(_) | Field::PropertyOrId(_) => return None,
                Field::Property(_) => {}
            }
        }
        Some(deciding)
    }

    /// The text of an additional field, by its index, as a dimension: one that is too long is
    /// `__other__`. `event` must be the one that was matched last.
    pub fn text<'e>(&self, field: usize, event: &'e Event<'_>) -> Option<Cow<'e, str>> {
        self.whole_text(field, event).map(bounded)
    }

    /// Like [`Self::text`], however long it is.
    pub fn whole_text<'e>(&self, field: usize, event: &'e Event<'_>) -> Option<Cow<'e, str>> {
        self.fields.get(field).and_then(|field| self.text_of(field, event))
    }

    /// Like [`Self::text`], as a number.
    pub fn number(&self, field: usize, event: &Event<'_>) -> Option<f64> {
        match self.fields.get(field)? {
            Field::Known(FieldRef::Value) => event.value,
            Field::Known(_) => None,
            Field::Property(at) | Field::PropertyOrId(at) => self.reader.number(*at, event),
        }
    }

    fn text_of<'e>(&self, field: &Field, event: &'e Event<'_>) -> Option<Cow<'e, str>> {
        match field {
            Field::Known(known) => field_text(event, known),
            Field::Property(at) | Field::PropertyOrId(at) => self.reader.text(*at, event),
        }
    }

    /// Whether events with this home key can match: the tenant is the same, and the name is
    /// requested.
    pub fn may_be_of(&self, key: &KeyView<'_>) -> bool {
        key.kind == MetricKind::Default
            && key.tenant == self.asked.tenant
            && self.has_name(key.metric)
    }

    pub fn has_name(&self, name: &str) -> bool {
        self.asked.names.as_ref().is_none_or(|names| names.contains(name))
    }

    /// Whether an event with a matching name passes the filters and contains the searched text.
    pub fn matches(&mut self, event: &Event<'_>) -> bool {
        if !self.is_of_user(event) {
            return false;
        }
        if !self.properties.is_empty() {
            self.reader.look_for(&self.properties, event);
        }
        if !self.filters.iter().all(|(field, filter)| self.passes(field, filter, event)) {
            return false;
        }
        self.search.as_mut().is_none_or(|search| search.is_in(event))
    }

    /// Whether only its properties can decide if an event with a matching name matches.
    pub fn depends_on_properties(&mut self, event: &Event<'_>) -> bool {
        let mut of_fields = self.filters.iter().filter(|(at, _)| matches!(at, Field::Known(_)));
        self.is_of_user(event)
            && of_fields.all(|(field, filter)| self.passes(field, filter, event))
            && (self.filters_by_properties()
                || self.search.as_mut().is_some_and(|search| !search.is_in(event)))
    }

    fn is_of_user(&self, event: &Event<'_>) -> bool {
        let ids = [event.user_id.as_deref(), event.anonymous_id.as_deref()];
        self.asked.user.is_none() || ids.contains(&self.asked.user.as_deref())
    }

    fn passes(&self, field: &Field, filter: &Filter, event: &Event<'_>) -> bool {
        match field {
            Field::Known(FieldRef::Value) => filter.matches_number(event.value),
            Field::PropertyOrId(_) => {
                let text = self.text_of(field, event);
                passes_either(filter, text.as_deref(), event.event_id.as_deref())
            }
            field => passes_whole(filter, self.text_of(field, event).as_deref()),
        }
    }
}

/// Whether a text of any length passes a filter. One that is too long for a dimension also equals
/// `__other__`, because a click on that group has to find the events behind it.
pub(crate) fn passes_whole(filter: &Filter, text: Option<&str>) -> bool {
    let is_other = filter.like.is_none() && text.is_some_and(is_long);
    passes_either(filter, text, is_other.then_some(OTHER))
}

/// Whether a field passes a filter that may name it by its text, or by `also`. It is null
/// only without both.
fn passes_either(filter: &Filter, text: Option<&str>, also: Option<&str>) -> bool {
    let is_meant = |text| filter.matches(text) != filter.negated;
    (is_meant(text.or(also)) || (also.is_some() && is_meant(also))) != filter.negated
}

fn is_long(text: &str) -> bool {
    text.len() > DIMENSION_BYTES_MAX
}
