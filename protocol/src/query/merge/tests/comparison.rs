//! Rows that are compared with an earlier range.

use super::*;

#[test]
fn a_comparison_contains_groups_of_either_range() {
    let names = ["g".to_owned()];
    let layout = layout(&[Aggregate::Count], &names, Order::Time, 10);
    let current = merged(&[sample(0, Some(1), None), sample(1, Some(1), None)]);
    let earlier =
        merged(&[sample(0, Some(0), None), sample(1, Some(1), None), sample(1, Some(1), None)]);
    let page = lay_out(&layout, &current, Some(&earlier)).expect("small");
    let shown: Vec<_> = page
        .rows
        .iter()
        .map(|r| {
            let compared = r.compare.as_ref().expect("compared");
            (
                key(r).1.unwrap_or_default(),
                r.values["count"],
                compared.values["count"],
                compared.time.clone().unwrap_or_default(),
            )
        })
        .collect();
    let expected = [
        ("g0", 0.0, 1.0, "1969-12-31T23:50:00Z"),
        ("g1", 1.0, 0.0, "1969-12-31T23:50:00Z"),
        ("g1", 1.0, 2.0, "1969-12-31T23:51:00Z"),
    ];
    assert_eq!(
        shown,
        expected.map(|(g, now, then, time)| (g.to_owned(), Some(now), Some(then), time.to_owned()))
    );
}

#[test]
fn pages_of_a_comparison_contain_every_row_once() {
    let names = ["g".to_owned()];
    let samples: Vec<Sample> =
        (0..4).flat_map(|bucket| [1, 2].map(|g| sample(bucket, Some(g), None))).collect();
    let (current, earlier) = (merged(&samples[..2]), merged(&samples));
    for order in [Order::Time, Order::TimeDescending, Order::Value, Order::ValueDescending] {
        let whole =
            lay_out(&layout(&[Aggregate::Count], &names, order, 100), &current, Some(&earlier))
                .expect("small")
                .rows;
        let (mut pages, mut after) = (Vec::new(), None);
        for _ in 0..whole.len() {
            let wanted = [Aggregate::Count];
            let layout = Layout { after: after.as_ref(), ..layout(&wanted, &names, order, 3) };
            let page = lay_out(&layout, &current, Some(&earlier)).expect("small");
            pages.extend(page.rows);
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(pages, whole, "{order:?}");
        assert_eq!(whole.len(), 8);
    }
}

#[test]
fn without_earlier_data_a_comparison_is_null() {
    let names = ["g".to_owned()];
    let mut steps = EARLIER;
    steps[1].covers = None;
    steps[2].is_rounded = true;
    let wanted = [Aggregate::Count];
    let layout = Layout { earlier: &steps, ..layout(&wanted, &names, Order::Time, 10) };
    let current = merged(&[0, 1, 2].map(|bucket| sample(bucket, Some(1), None)));
    let rows = lay_out(&layout, &current, Some(&merged(&[]))).expect("small").rows;
    let compared: Vec<_> = rows.iter().map(|row| row.compare.as_ref().expect("compared")).collect();
    assert_eq!(
        compared.iter().map(|c| c.values["count"]).collect::<Vec<_>>(),
        [Some(0.0), None, Some(0.0)]
    );
    let covers = compared[2].covers.as_ref().map(|covers| covers.from.as_str());
    assert_eq!((compared[0].covers.is_none(), covers), (true, Some("1969-12-31T23:52:00Z")));
}

#[test]
fn a_range_gets_its_zeroes_although_the_other_one_is_cut() {
    let (names, wanted) = (["g".to_owned()], [Aggregate::Count]);
    let current = merged(&[sample(1, Some(1), None)]);
    for complete in [[true, false], [false, true]] {
        let plain = layout(&wanted, &names, Order::Time, 10);
        let layout = Layout { fill: Fill::Zero, complete, earlier: &EARLIER, ..plain };
        let rows = lay_out(&layout, &current, Some(&merged(&[]))).expect("small").rows;
        let before = rows[0].compare.as_ref().expect("compared").values["count"];
        assert_eq!([rows[0].values["count"], before], complete.map(|is| is.then_some(0.0)));
    }
}
