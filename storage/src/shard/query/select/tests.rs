use proptest::prelude::*;
use tallymesh_protocol::aggregate::Wants;
use tallymesh_protocol::filter::Filter;
use tallymesh_protocol::hash::key_hash;
use tallymesh_protocol::key::encode_key;
use tallymesh_protocol::query::request::ScanPlan;

use super::*;

const NAMES: &[&str] = &["view", "buy", OTHER];

fn name() -> impl Strategy<Value = String> {
    prop::sample::select(NAMES).prop_map(str::to_owned)
}

/// An encoded key with two dimensions.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let kind = prop::sample::select(vec![MetricKind::Default, MetricKind::Defined]);
    let tenant = prop_oneof![5 => Just("default"), 1 => Just("shop")];
    let value = || prop::sample::select(vec![None, Some("/"), Some("/cart"), Some(OTHER)]);
    (kind, tenant, name(), value(), value()).prop_map(|(kind, tenant, name, first, second)| {
        // Events with a name beyond the budget keep none of their values.
        let values = if name == OTHER { [Some(OTHER); 2] } else { [first, second] };
        let mut key = Vec::new();
        encode_key(&mut key, kind, tenant, &name, values);
        key
    })
}

fn query() -> impl Strategy<Value = ShardQuery> {
    let metric = prop_oneof![
        Just(MetricSelector::All),
        Just(MetricSelector::AllDefined),
        name().prop_map(MetricSelector::Event),
        name().prop_map(MetricSelector::Defined),
    ];
    let dimension =
        || prop_oneof![Just(DimensionRef::EventName), (0..3usize).prop_map(DimensionRef::Index)];
    let long = "/".repeat(DIMENSION_BYTES_MAX + 1);
    let texts = ["/", "/cart", "view", OTHER, &long].map(str::to_owned).to_vec();
    let values = prop::collection::vec(prop::option::of(prop::sample::select(texts)), 1..3);
    let like = prop::option::weighted(0.3, prop::sample::select(vec!["d^=/c", "d*=e"]));
    let filter = (dimension(), any::<bool>(), values, like).prop_map(
        |(dimension, negated, values, like)| {
            let like = like.and_then(|text| Filter::parse(text).expect("a filter").like);
            let values = if like.is_some() { Vec::new() } else { values };
            DimensionFilter { dimension, negated, values, like }
        },
    );
    (metric, prop::collection::vec(dimension(), 0..3), prop::collection::vec(filter, 0..3))
        .prop_map(|(metric, group_by, filters)| ShardQuery {
            tenant: "default".into(),
            metric,
            group_by,
            filters,
            plan: ScanPlan::default(),
            wants: Wants::ALL,
            cells_max: usize::MAX,
            apart: None,
            allows_gaps: false,
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// Otherwise an answer or its receipt would change when windows move to Parquet.
    #[test]
    fn keys_of_files_are_treated_like_those_of_the_table(
        keys in prop::collection::vec(key(), 1..30),
        query in query(),
    ) {
        let mut table = KeyTable::default();
        let ids = Vec::from_iter(keys.iter().filter_map(|key| table.intern(key_hash(key), key)));
        let selection = select(&table, &query);
        for id in ids {
            let key = table.key(id).expect("a key");
            let group = selection.groups.get(selection.keys.get(id) as usize).cloned();
            let other = selection.others.iter().find(|other| other.0 == id).map(|other| other.1);
            let judged = judge(&query, key, selection.may_be_beyond);
            prop_assert_eq!(judged, Judged { group, other }, "{:?}", key);
        }
    }
}
