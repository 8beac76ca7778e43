//! Defines which properties have a column of their own in files of raw events. All nodes agree once
//! on the column for a property, and it never changes. So a column means the same in every file of
//! a tenant, and the tenant's table has the columns of all its files. Properties without a column,
//! and values that do not fit their column, stay in the JSON column `properties`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parquet::basic::{LogicalType, Repetition, Type as Physical};
use parquet::errors::ParquetError;
use parquet::schema::types::Type;
use serde::{Deserialize, Serialize};

use super::SCHEMA;

/// Maximum number of property columns of a tenant.
pub const COLUMNS_MAX: usize = 500;
/// Column ids of properties start here, in the order in which the columns were created. Other
/// columns have lower ids.
const FIRST_ID: i32 = 10_000;
/// Maximum length of the name of a property that gets a column, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// Number of columns that are created without a minimum event count, so that `SELECT page` works on
/// a node with hardly any events. After that a property must be in [`OFTEN`] events of a file, so
/// that names which are generated per event do not use up all columns.
const EASY_MAX: usize = 50;
const OFTEN: u32 = 10;
/// Column names with a special meaning for readers. Those with `$` are Trino's, which cannot read
/// a table that has one of them.
const RESERVED: [&str; 6] =
    ["filename", "file_row_number", "file_index", "$path", "$partition", "$file_modified_time"];

/// Type of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Text,
    Number,
    Boolean,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PropertyColumn {
    pub property: String,
    /// Name of the column in files and tables.
    pub column: String,
    pub kind: Kind,
}

/// The property columns of a tenant. New ones are only appended, because the position determines
/// the id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PropertyColumns(Vec<PropertyColumn>);

impl PropertyColumns {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, place: usize) -> Option<&PropertyColumn> {
        self.0.get(place)
    }

    pub fn iter(&self) -> impl Iterator<Item = &PropertyColumn> {
        self.0.iter()
    }

    /// Creates a column for a property. Returns `false` if it already has one or cannot have any.
    pub fn add(&mut self, property: &str, kind: Kind) -> bool {
        if self.0.len() >= COLUMNS_MAX || self.0.iter().any(|known| known.property == property) {
            return false;
        }
        let Some(column) = name_of(property) else { return false };
        // Most engines do not distinguish names by case.
        let lower = column.to_lowercase();
        if self.0.iter().any(|known| known.column.to_lowercase() == lower) {
            return false;
        }
        self.0.push(PropertyColumn { property: property.to_owned(), column, kind });
        true
    }
}

/// The column name for a property: the same name, except for characters that engines interpret as a
/// path.
fn name_of(property: &str) -> Option<String> {
    if property.is_empty()
        || property.len() > NAME_BYTES_MAX
        || property.trim() != property
        || property.contains(char::is_control)
    {
        return None;
    }
    let name: String = property
        .chars()
        .map(|c| if c.is_alphanumeric() || matches!(c, '-' | '$' | ' ') { c } else { '_' })
        .collect();
    let lower = name.to_lowercase();
    let is_taken = SCHEMA.get_fields().iter().any(|field| field.name() == lower)
        || RESERVED.contains(&lower.as_str());
    // Iceberg uses names with `_`, and later builds may add event columns with `tm_`.
    Some(if is_taken || lower.starts_with('_') || lower.starts_with("tm_") {
        format!("property_{name}")
    } else {
        name
    })
}

/// Builds the schema of a file or table: the common columns, followed by the property columns in
/// `own`. Each of these comes with its position among the tenant's columns.
pub(crate) fn schema<'a>(
    own: impl Iterator<Item = (usize, &'a PropertyColumn)>,
) -> Result<Arc<Type>, ParquetError> {
    let mut fields = SCHEMA.get_fields().to_vec();
    for (place, of) in own {
        let (physical, logical) = match of.kind {
            Kind::Text => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
            Kind::Number => (Physical::DOUBLE, None),
            Kind::Boolean => (Physical::BOOLEAN, None),
        };
        let field = Type::primitive_type_builder(&of.column, physical)
            .with_repetition(Repetition::OPTIONAL)
            .with_logical_type(logical);
        fields.push(Arc::new(field.with_id(Some(FIRST_ID + place as i32)).build()?));
    }
    Type::group_type_builder(SCHEMA.name()).with_fields(fields).build().map(Arc::new)
}

/// What is known about a tenant's properties while its events are written.
#[derive(Clone, Debug, Default)]
pub struct Known {
    pub columns: PropertyColumns,
    /// Properties that metric definitions use. They get a column no matter how few events have
    /// them.
    pub defined: BTreeSet<String>,
}

/// Properties that should get columns, by tenant.
pub type Wanted = BTreeMap<String, Vec<(String, Kind)>>;

/// The property columns of all tenants, and the properties that turned out to need a new column.
#[derive(Clone, Debug, Default)]
pub struct Typing {
    pub known: BTreeMap<String, Known>,
    pub wanted: Wanted,
}

/// How often a property without a column was seen, with which types, and when it was first seen.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seen {
    pub first: usize,
    pub texts: u32,
    pub numbers: u32,
    pub booleans: u32,
}

impl Seen {
    fn events(&self) -> u32 {
        self.texts.saturating_add(self.numbers).saturating_add(self.booleans)
    }

    fn kind(&self) -> Kind {
        match self {
            Self { texts, numbers, booleans, .. } if texts >= numbers && texts >= booleans => {
                Kind::Text
            }
            Self { numbers, booleans, .. } if numbers >= booleans => Kind::Number,
            _ => Kind::Boolean,
        }
    }
}

/// Whether a property that occurs in `events` of a file's `rows` events is common enough to get a
/// column.
fn is_common(events: usize, rows: usize) -> bool {
    events * 100 > rows
}

impl Known {
    /// The properties that should get columns, in the order in which they were first seen.
    pub(super) fn missing(
        &self,
        seen: impl Iterator<Item = (String, Seen)>,
        rows: usize,
    ) -> Vec<(String, Kind)> {
        let mut seen: Vec<(String, Seen)> = seen.filter(|(_, seen)| seen.events() > 0).collect();
        seen.sort_unstable_by_key(|(_, seen)| seen.first);
        let mut columns = self.columns.clone();
        let mut missing = Vec::new();
        for (name, seen) in seen {
            let is_often = columns.len() < EASY_MAX || seen.events() >= OFTEN;
            let is_wanted = self.defined.contains(&name)
                || (is_often && is_common(seen.events() as usize, rows));
            if is_wanted && columns.add(&name, seen.kind()) {
                missing.push((name, seen.kind()));
            }
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_its_column_without_collisions() {
        let mut columns = PropertyColumns::default();
        let sent = [
            "page",
            "time",
            "Event",
            "http.method",
            "utm source",
            "$url",
            "_pos",
            "tm_new",
            "größe",
            "filename",
        ];
        assert!(sent.iter().all(|name| columns.add(name, Kind::Text)));
        let names: Vec<&str> = columns.iter().map(|of| of.column.as_str()).collect();
        let right = [
            "page",
            "property_time",
            "property_Event",
            "http_method",
            "utm source",
            "$url",
            "property__pos",
            "property_tm_new",
            "größe",
        ];
        assert_eq!((&names[..9], names[9]), (&right[..], "property_filename"));
        for refused in ["page", "PAGE", "http_method", "GRÖSSE ", "", " a", "a\nb", &"x".repeat(65)]
        {
            assert!(!columns.add(refused, Kind::Number), "{refused}");
        }
        assert_eq!(columns.get(0).map(|of| of.kind), Some(Kind::Text), "it stays what it was");
        let json = serde_json::to_string(&columns).expect("JSON");
        assert!(
            json.starts_with(r#"[{"property":"page","column":"page","kind":"text"},"#),
            "{json}"
        );
        assert_eq!(serde_json::from_str::<PropertyColumns>(&json).expect("reads"), columns);
        let ids = |columns: &PropertyColumns| {
            let schema = schema(columns.iter().enumerate()).expect("a schema");
            schema
                .get_fields()
                .iter()
                .map(|field| (field.name().to_owned(), field.get_basic_info().id()))
                .collect::<Vec<_>>()
        };
        let before = ids(&columns);
        (0..2 * COLUMNS_MAX).for_each(|n| _ = columns.add(&format!("p{n}"), Kind::Number));
        assert_eq!((columns.len(), &ids(&columns)[..before.len()]), (COLUMNS_MAX, &before[..]));
    }

    #[test]
    fn names_that_are_unique_to_events_get_few_columns() {
        let (mut known, once) = (Known::default(), Seen { numbers: 1, ..Seen::default() });
        for file in 0..100 {
            let seen = (0..20).map(|n| (format!("user_{file}_{n}"), Seen { first: n, ..once }));
            let missing = known.missing(seen, 20);
            missing.iter().for_each(|(name, kind)| assert!(known.columns.add(name, *kind)));
        }
        assert_eq!(known.columns.len(), EASY_MAX);
        known.defined.insert("rare".to_owned());
        let often = Seen { texts: OFTEN, ..Seen::default() };
        let seen = [("rare", once), ("often", Seen { first: 1, ..often }), ("seldom", once)]
            .map(|(name, seen)| (name.to_owned(), seen));
        assert_eq!(
            known.missing(seen.into_iter(), 100),
            [("rare".to_owned(), Kind::Number), ("often".to_owned(), Kind::Text)]
        );
    }
}
