//! Compares the pages with those of the `parquet` crate's own writer, by what its reader finds.

use std::fmt::Debug;

use parquet::column::reader::get_typed_column_reader;
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, Int32Type, Int64Type,
};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::reader::FileReader;
use parquet::file::serialized_reader::{ReadOptionsBuilder, SerializedFileReader};
use parquet::schema::parser::parse_message_type;
use proptest::collection::vec;
use proptest::prelude::*;

use super::packer::PAGE_ROWS;
use super::*;

type Reader = SerializedFileReader<Bytes>;

fn opened(bytes: Vec<u8>) -> Reader {
    let options = ReadOptionsBuilder::new().with_page_index().build();
    Reader::new_with_options(bytes.into(), options).expect("opens")
}

fn schema(field: &str) -> Arc<Type> {
    Arc::new(parse_message_type(&format!("message one {{ {field} }}")).expect("a schema"))
}

fn ours(field: &str, write: impl FnOnce(&mut Group<'_>) -> Outcome) -> Reader {
    let mut out =
        FileWriter::new(schema(field), Packing::Small, 0..0, Vec::new(), 0).expect("begins");
    out.group(write).expect("writes");
    opened(out.into_end().into_inner().expect("ends"))
}

/// Checks that a file has these values and levels, and the statistics that the crate gives them.
fn check<D: DataType>(field: &str, file: &Reader, values: &[D::T], levels: Levels<'_>) {
    let wide = |levels: &[u8]| levels.iter().map(|level| i16::from(*level)).collect::<Vec<_>>();
    let (defined, repeats) = (wide(levels.defined), wide(levels.repeats));
    let mut out =
        SerializedFileWriter::new(Vec::new(), schema(field), Arc::default()).expect("begins");
    let mut group = out.next_row_group().expect("a group");
    let mut column = group.next_column().expect("a column").expect("a column");
    let some = |levels| Some(levels).filter(|levels: &&[i16]| !levels.is_empty());
    column.typed::<D>().write_batch(values, some(&defined), some(&repeats)).expect("writes");
    column.close().expect("writes");
    group.close().expect("writes");
    let theirs = opened(out.into_inner().expect("ends"));
    let facts = |file: &Reader| {
        let group = file.metadata().row_group(0);
        format!("{} {:?}", group.num_rows(), group.column(0).statistics())
    };
    assert_eq!(facts(file), facts(&theirs));

    let group = file.get_row_group(0).expect("a group");
    let mut reader = get_typed_column_reader::<D>(group.get_column_reader(0).expect("a column"));
    let mut read = (Vec::new(), Vec::new(), Vec::new());
    reader.read_records(1 << 20, Some(&mut read.0), Some(&mut read.1), &mut read.2).expect("reads");
    assert!(read == (defined, repeats, values.to_vec()), "other values were read");
}

/// Runs of equal values and nulls, of all the lengths at which encodings change.
fn runs<T: Clone + Debug>(
    value: impl Strategy<Value = T>,
) -> impl Strategy<Value = Vec<Option<T>>> {
    let length = prop_oneof![6 => Just(1usize), 2 => 1..20usize, 1 => 60..140usize];
    vec((proptest::option::weighted(0.8, value), length), 1..60).prop_map(|runs| {
        runs.into_iter().flat_map(|(value, length)| std::iter::repeat_n(value, length)).collect()
    })
}

fn arrays(texts: &[&[u8]]) -> Vec<ByteArray> {
    texts.iter().map(|text| text.to_vec().into()).collect()
}

const TEXT: &str = "optional binary one (STRING);";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn integers_are_read_as_written(
        rows in runs(prop_oneof![any::<i64>(), -3..300i64, Just(i64::MIN), Just(i64::MAX)]),
        shift in 0..64u32,
    ) {
        let long = Optional::of(rows.iter().map(|row| row.map(|value| value >> shift)));
        let short = Optional::of(rows.iter().map(|row| row.map(|value| (value >> shift) as i32)));
        let (field, levels) = ("optional int64 one;", long.levels());
        for file in [
            ours(field, |group| group.numbers(&long.values, levels)),
            ours(field, |group| group.deltas(&long.values, levels)),
            ours(field, |group| group.steps(&long.values, levels)),
        ] {
            check::<Int64Type>(field, &file, &long.values, levels);
        }
        let field = "optional int32 one;";
        for file in [
            ours(field, |group| group.plain_numbers(&short.values, levels, Style::USUAL)),
            ours(field, |group| group.deltas(&short.values, levels)),
            ours(field, |group| group.steps(&short.values, levels)),
        ] {
            check::<Int32Type>(field, &file, &short.values, levels);
        }
    }

    #[test]
    fn doubles_and_booleans_are_read_as_written(
        rows in runs(prop_oneof![-9.0..9.0, Just(0.0), Just(-0.0), Just(f64::INFINITY)]),
    ) {
        let (field, doubles) = ("optional double one;", Optional::of(rows.iter().copied()));
        let levels = doubles.levels();
        let file = ours(field, |group| group.numbers(&doubles.values, levels));
        check::<DoubleType>(field, &file, &doubles.values, levels);
        let signs: Vec<bool> = doubles.values.iter().map(|value| *value > 0.0).collect();
        let field = "optional boolean one;";
        let file = ours(field, |group| group.booleans(&signs, levels));
        check::<BoolType>(field, &file, &signs, levels);
    }

    #[test]
    fn texts_are_read_as_written(rows in runs("[ab\u{7f}é\u{d7ff}\u{10ffff}]{0,40}")) {
        let texts = Optional::of(rows.iter().map(|row| row.as_deref().map(str::as_bytes)));
        let (values, levels) = (&texts.values, texts.levels());
        for file in [
            ours(TEXT, |group| group.texts(values, levels, Style::USUAL)),
            ours(TEXT, |group| group.distinct_texts(values, levels, Style::IDS)),
        ] {
            check::<ByteArrayType>(TEXT, &file, &arrays(values), levels);
        }
    }
}

#[test]
fn pages_begin_with_a_row_and_their_index_has_their_bounds() {
    let field = "optional group one (LIST) { repeated group list { required int32 element; } }";
    // Row `n` has `n` as often as this says. The third page has no values.
    let (rows, entries) = (70_000, |n: i32| if (39_000..62_000).contains(&n) { 0 } else { n % 4 });
    let (mut values, mut defined, mut repeats) = (Vec::new(), Vec::new(), Vec::new());
    for n in 0..rows {
        values.extend((0..entries(n)).map(|_| n));
        defined.extend((0..entries(n).max(1)).map(|_| if entries(n) > 0 { 2 } else { 0 }));
        repeats.extend((0..entries(n).max(1)).map(|at| u8::from(at > 0)));
    }
    let levels = Levels { defined: &defined, repeats: &repeats };
    for file in [
        ours(field, |group| group.numbers(&values, levels)),
        ours(field, |group| group.deltas(&values, levels)),
    ] {
        check::<Int32Type>(field, &file, &values, levels);
        let (offsets, index) = indexes(&file);
        let Some(ColumnIndexMetaData::INT32(index)) = index else { panic!("it has an index") };
        let mut firsts: Vec<i32> = offsets.iter().map(|first| *first as i32).collect();
        assert_eq!(firsts.len(), 4);
        firsts.push(rows);
        for (page, of) in firsts.windows(2).enumerate() {
            let filled = || (of[0]..of[1]).filter(|n| entries(*n) > 0);
            let bounds = (index.min_value(page).copied(), index.max_value(page).copied());
            assert_eq!(bounds, (filled().min(), filled().max()), "page {page}");
        }
    }
}

/// The first row of each page, and the index of their bounds.
fn indexes(file: &Reader) -> (Vec<i64>, Option<&ColumnIndexMetaData>) {
    let index = file.metadata().page_index().expect("an index");
    let pages = index.offset_index(0, 0).expect("offsets").page_locations();
    (pages.iter().map(|page| page.first_row_index).collect(), index.column_index(0, 0))
}

#[test]
fn a_text_counts_for_the_bounds_of_every_page_that_has_it() {
    let texts: Vec<&[u8]> = [&b"a"[..], b"z"].into_iter().cycle().take(PAGE_ROWS + 2).collect();
    let field = "required binary one (STRING);";
    let file = ours(field, |group| group.texts(&texts, Levels::REQUIRED, Style::USUAL));
    check::<ByteArrayType>(field, &file, &arrays(&texts), Levels::REQUIRED);
    let Some(ColumnIndexMetaData::BYTE_ARRAY(index)) = indexes(&file).1 else { panic!("none") };
    assert_eq!((index.min_value(1), index.max_value(1)), (Some(texts[0]), Some(texts[1])));
}

#[test]
fn texts_that_are_too_many_for_a_dictionary_have_none() {
    let long: Vec<String> = (0..1_100).map(|n| format!("{n:04}").repeat(1_000)).collect();
    let texts = Optional::of(long.iter().map(|text| Some(text.as_bytes())));
    let mut list = TextList::default();
    let codes: Vec<u32> = texts.values.iter().map(|text| list.push(text)).collect();
    for file in [
        ours(TEXT, |group| group.texts(&texts.values, texts.levels(), Style::USUAL)),
        ours(TEXT, |group| group.coded(&list, &codes, texts.levels(), Style::USUAL)),
    ] {
        check::<ByteArrayType>(TEXT, &file, &arrays(&texts.values), texts.levels());
        assert_eq!(file.metadata().row_group(0).column(0).dictionary_page_offset(), None);
        assert_eq!(indexes(&file).0.len(), 4, "pages end by their size");
    }
}

#[test]
fn a_dictionary_of_prices_takes_less_than_two_bytes_for_each() {
    let shuffled = |n: u64| (n * n * 7_919 + n * n * n) % 20_011;
    let prices: Vec<f64> = (0..20_000).map(|n| shuffled(n) as f64 / 100.0).collect();
    let file = ours("required double one;", |group| group.numbers(&prices, Levels::REQUIRED));
    let bytes = file.metadata().row_group(0).column(0).data_page_offset() as usize;
    let distinct = codes_of(&prices).0.len();
    assert!(bytes < 2 * distinct, "{bytes} bytes for {distinct}");
}

#[test]
fn a_column_with_a_nan_has_no_bounds() {
    for nan in [f64::NAN, -f64::NAN] {
        let file =
            ours("required double one;", |group| group.numbers(&[1.0, nan], Levels::REQUIRED));
        let known = file.metadata().row_group(0).column(0).statistics().expect("nulls are counted");
        assert_eq!((known.min_bytes_opt(), known.max_bytes_opt()), (None, None));
    }
}

#[test]
fn texts_that_differ_in_one_byte_or_in_length_get_codes_of_their_own() {
    let with_one =
        |len: usize| (0..=len).map(move |at| (0..len).map(|n| u8::from(n == at)).collect());
    let texts: Vec<Vec<u8>> = (0..20).flat_map(with_one).collect();
    let mut dictionary = Dictionary::default();
    for (code, text) in (0..).zip(&texts).cycle().take(2 * texts.len()) {
        assert_eq!(dictionary.code_of(text), code, "{text:?}");
    }
}
