//! Formulas whose parts have different groups, or an earlier range without events.

use super::*;

/// Answers a formula from what its two parts have: in the requested range, and in the earlier one.
fn combined(pairs: &[(&str, &str)], parts: [[PartialAnswer; 2]; 2]) -> Answer {
    let params = QueryParams::from_pairs([pairs, &[("range", "1h")]].concat()).expect("known");
    let (query, none) = (MetricQuery::parse(&params).expect("parses"), DefinitionSet::default());
    let prepared = PreparedQuery::new(query, "default", &none, Retention::default(), NOW);
    let prepared = prepared.expect("prepares");
    let answer = |(part, [current, earlier]): (&Arc<PreparedQuery>, [PartialAnswer; 2])| {
        let gather = |partial| part.gather(1, shards([Ok(partial)])).expect("gathers");
        let earlier = part.earlier.as_ref().map(|_| gather(earlier));
        part.answer(gather(current), earlier, 0, 0).expect("answers")
    };
    prepared.combine(prepared.parts().iter().zip(parts).map(answer).collect()).expect("combines")
}

#[test]
fn sums_of_an_earlier_range_without_events_are_zero() {
    let part = || [partial(&[("", 0, 1)]), partial(&[])];
    let got = combined(&[("formula", "sum(a) - sum(b)"), ("compare", "day")], [part(), part()]);
    assert_eq!(got.data[0].compare.as_ref().expect("compared").values["value"], Some(0.0));
}

#[test]
fn an_expired_earlier_range_leaves_the_current_values_alone() {
    let part = |cells| [partial(cells), PartialAnswer { is_cut: true, ..partial(&[]) }];
    let pairs = [("formula", "a - b"), ("compare", "day"), ("group_by", "country")];
    let got = combined(&pairs, [part(&[("US", 0, 4)]), part(&[])]);
    let (row, earlier) = (&got.data[0], got.data[0].compare.as_ref().expect("compared"));
    assert_eq!((row.values["value"], earlier.values["value"]), (Some(4.0), None));
}

#[test]
fn the_rest_is_not_named_like_a_group_of_another_part() {
    let part = |cells| [partial(cells), partial(&[])];
    let pairs = [("formula", "a - b"), ("group_by", "source")];
    let got = combined(&pairs, [part(&[("Other", 0, 9)]), part(&[("", 0, 3)])]);
    let names = got.data.iter().map(|row| row.group.as_ref()?["source"].as_deref());
    assert_eq!(Vec::from_iter(names), [Some("Other"), Some("Other (rest)")]);
}
